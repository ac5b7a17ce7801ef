"""The fixtures of the tests in a browser: the browser, a console and a client of its store."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path

import pytest

from recipes.sync import Client
from tests.kvserver.web.proxies import NGINX, installed
from tests.recipes.ctl.console import browser as browsers
from tests.recipes.ctl.console.browser import Browser, running_console
from tests.support.certificates import TestAuthority
from tests.support.processes import ServerProcess

Console = Callable[[str], str]

HOSTILE = "<img src=x onerror=\"document.title='taken'\"><svg onload=\"document.title='taken'\">{{ 1 }}"
"""A name that looks like markup. It has no slash, since most names may not have one."""


@pytest.fixture(scope="module")
def _shared_browser() -> Iterator[Browser]:
    # The proxy's certificate comes from an authority that exists only for the test.
    with browsers.start("--ignore-certificate-errors") as started:
        yield started


@pytest.fixture
def browser(_shared_browser: Browser) -> Browser:
    """The browser, without what an earlier test or try left in it."""
    _shared_browser.reset()
    return _shared_browser


@pytest.fixture(scope="module", params=["direct", pytest.param("tls-nginx", marks=pytest.mark.release)])
def console(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Console]:
    """Starts ``kvctl console`` for a server, once for each; answers its address, or that of a TLS proxy before it."""
    with ExitStack() as stack:

        @cache
        def start(endpoint: str) -> str:
            url = stack.enter_context(running_console(endpoint, "--public")).rstrip("/")
            if request.param == "direct":
                return url
            program = installed("nginx") or pytest.skip("nginx is not installed")
            proxy = DocumentedNginx(program, url, TestAuthority(tmp_path_factory.mktemp("tls")))
            return f"{stack.enter_context(proxy).client_url}/console"

        yield start


@pytest.fixture
def url(console: Console, endpoint: str) -> str:
    """Where the console of a server is."""
    return console(endpoint)


@pytest.fixture
def store(endpoint: str) -> Iterator[Client]:
    with Client(endpoint, timeout=30) as client:
        yield client


class DocumentedNginx(ServerProcess):
    """nginx before a console, with the lines of the manual."""

    def __init__(self, program: str, console: str, authority: TestAuthority | None = None) -> None:
        super().__init__()
        tls = ""
        if authority is not None:
            self.context, pair = authority.context(), authority.server()
            tls = f" ssl; ssl_certificate {pair.cert}; ssl_certificate_key {pair.key}"
        manual = (Path(__file__).parents[4] / "docs/console.md").read_text()
        (location,) = re.findall(r"```nginx\n(.*?)```", manual, re.DOTALL)
        self.data_dir.mkdir()
        (self.data_dir / "conf").write_text(
            NGINX.partition("listen")[0].format(home=self.data_dir)
            + f"listen {self.endpoint}{tls}; location /health {{ return 200; }} location / {{ return 404; }}"
            + location.replace("http://127.0.0.1:8379", console)
            + "}}"
        )
        self.args = [program, "-e", "stderr", "-c", str(self.data_dir / "conf")]

    def command(self) -> list[str]:
        return self.args
