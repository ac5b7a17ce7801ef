"""Health checks that fail or hang."""

from __future__ import annotations

import asyncio
import logging
import re
import ssl
import threading
from base64 import b64encode
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, nullcontext
from pathlib import Path
from typing import Any

import pytest
from tornado.httpclient import AsyncHTTPClient
from tornado.simple_httpclient import SimpleAsyncHTTPClient

import recipes
from recipes import sync
from recipes.discovery import health_check
from recipes.discovery.network_check import ProbeFailedError
from recipes.testing import EmbeddedNode
from tests.recipes.discovery.both_apis import both_apis, entered
from tests.recipes.discovery.virtual_hosts import virtual_hosts
from tests.support.certificates import TestAuthority
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


class Database:
    """While it is down, a query hangs until the end of the test."""

    def __init__(self) -> None:
        self.is_down = True
        self.hung = 0
        self.released = threading.Event()

    def responds(self) -> bool:
        if self.is_down:
            self.hung += 1
            self.released.wait()
        return True


@pytest.fixture
def database() -> Iterator[Database]:
    database = Database()
    yield database
    database.released.set()


@pytest.fixture(autouse=True)
def _no_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health_check, "STARTING_SECONDS", 0)


@pytest.fixture
def svc(api: Any, node: EmbeddedNode, namespace: str) -> Any:
    return api.Service("web", endpoints=node.endpoint, namespace=namespace, ttl=2)


@asynccontextmanager
async def registered(api: Any, svc: Any, check: object, interval: float = 0.02) -> AsyncIterator[Any]:
    """Use the bare recipe, which has a short interval, on the client of a service, which lists its problems."""
    registration = api.Registry(svc.client).register("web", "a:1", check=check, check_interval=interval, wait=False)
    async with entered(svc), entered(registration):
        yield registration


def causes(svc: Any) -> str:
    return "; ".join(problem.cause for problem in svc.health().problems)


@both_apis
async def test_check_runs_again_while_an_earlier_call_hangs(svc: Any, database: Database) -> None:
    svc.register(address="a:1", check=database.responds, drain=0)
    view = svc.discover("web")
    async with entered(svc):
        await eventually(lambda: database.hung and "timed out" in causes(svc))
        database.is_down = False
        await eventually(lambda: view.available and not causes(svc))


@pytest.mark.parametrize("api", [sync])
async def test_hung_calls_are_bounded(svc: Any, database: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health_check, "HUNG_CALLS_MAX", 4)
    async with registered(sync, svc, database.responds) as registration:
        await eventually(lambda: "4 calls of the health check hang" in causes(svc) and database.hung == 4)
        database.released.set()
        await eventually(lambda: registration.healthy)


@pytest.mark.parametrize("api", [sync])
async def test_backoff_ends_when_a_hung_call_returns(
    svc: Any, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health_check, "HUNG_BACKOFF_FACTOR", 1e6)
    async with registered(sync, svc, database.responds) as registration:
        await eventually(lambda: database.hung == 3)
        with pytest.raises(TimeoutError):
            registration.registered(timeout=0.2)
        assert database.hung == 3
        database.released.set()
        await eventually(lambda: registration.healthy)


@pytest.mark.parametrize("api", [recipes])
async def test_async_check_that_timed_out_does_not_count_as_hung(svc: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health_check, "HUNG_CALLS_MAX", 2)
    calls = []

    async def check() -> bool:
        calls.append(None)
        return len(calls) > 4 or await asyncio.Event().wait()

    async with registered(recipes, svc, check) as registration:
        await eventually(lambda: registration.healthy)


@both_apis
async def test_failing_check_is_one_problem_with_its_exception(
    api: Any, svc: Any, caplog: pytest.LogCaptureFixture
) -> None:
    calls = []

    def check() -> bool:
        calls.append(None)
        raise OSError("no database at postgres://app:hunter2@db/shpo")

    async with registered(api, svc, check, 30):
        await eventually(lambda: len(calls) > 2)
        assert causes(svc) == "health check failed: OSError: no database at postgres://app:<secret>@db/shpo"
        assert svc.health().ok
    assert not causes(svc)
    assert caplog.text.count("shpo") == 1
    assert "hunter2" not in caplog.text


@both_apis
async def test_check_may_fail_silently_at_the_start(
    api: Any, svc: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(health_check, "STARTING_SECONDS", 600)
    results = iter([False, False, False])
    async with registered(api, svc, lambda: next(results, True), 30) as registration:
        await eventually(lambda: registration.healthy)
    assert "health check" not in caplog.text


@both_apis
async def test_url_password_is_decoded_and_never_shown(api: Any, svc: Any, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    requests = []

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 %d Status\r\nContent-Length: 0\r\n\r\n" % (503 if len(requests) == 1 else 200))
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1") as server:
        url = f"http://ops:hunter%402@127.0.0.1:{server.sockets[0].getsockname()[1]}/health"
        async with registered(api, svc, url, 30) as registration:
            await eventually(lambda: registration.healthy)
    assert b"Basic " + b64encode(b"ops:hunter@2") in requests[0]
    assert "/health failed: HTTP 503" in caplog.text
    assert "hunter" not in caplog.text


@pytest.mark.parametrize("url", ["ftp://ops:hunter2@localhost/", "http://ops:hunter/2@localhost/"])
async def test_invalid_url_is_rejected_without_its_password(url: str) -> None:
    with pytest.raises(ValueError, match="ops:<secret>@localhost") as raised:
        recipes.Service("web").register(port=80, check=url)
    assert "hunter" not in str(raised.value)


@both_apis
async def test_query_string_is_sent_but_never_shown(api: Any, svc: Any, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    requests = []

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 %d Status\r\nContent-Length: 0\r\n\r\n" % (503 if len(requests) == 1 else 200))
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1") as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/health?token=hunter2"
        async with registered(api, svc, url, 30) as registration:
            await eventually(lambda: registration.healthy)
    assert requests[0].startswith(b"GET /health?token=hunter2 ")
    assert "/health?<secret> failed: HTTP 503" in caplog.text
    assert "hunter" not in caplog.text


@both_apis
async def test_query_string_in_the_exception_of_a_check_is_not_shown(
    api: Any, svc: Any, caplog: pytest.LogCaptureFixture
) -> None:
    def check() -> bool:
        raise OSError("401 for url 'http://db/ping?token=hunter2'")

    async with registered(api, svc, check, 30):
        await eventually(lambda: causes(svc))
        assert causes(svc) == "health check failed: OSError: 401 for url 'http://db/ping?<secret>'"
    assert "hunter2" not in caplog.text


@both_apis
async def test_question_marks_outside_a_url_keep_the_message_and_the_traceback(
    api: Any, svc: Any, caplog: pytest.LogCaptureFixture
) -> None:
    results = [True]

    def check() -> bool:
        if results:
            return results.pop()
        raise OSError("locked [SQL: INSERT INTO beats VALUES (?, ?)]")

    registry = api.Registry(svc.client)
    registration = registry.register("web", "a:1", check=check, check_interval=0.02, check_timeout=30, wait=False)
    async with entered(svc), entered(registration):
        await eventually(lambda: "health check failed" in caplog.text)
    assert "VALUES (?, ?)]" in caplog.text
    assert "Traceback" in caplog.text


@pytest.mark.parametrize(
    "check",
    [
        "health?hunter2",
        "health?key=Bearer hunter2",
        "ftp://hunter2@localhost/",
        "ftp://hunter2:@localhost/",
        "ftp://ops:hunter?hunter@localhost/",
        "ftp://ops:hunter@localhost/?user=ann@example.com&token=hunter2",
    ],
)
async def test_invalid_check_is_rejected_without_its_token(check: str) -> None:
    with pytest.raises(ValueError, match="<secret>") as raised:
        recipes.Service("web").register(port=80, check=check)
    assert "hunter" not in str(raised.value)


@pytest.mark.parametrize("package", [recipes, sync])
@pytest.mark.parametrize("address", ["myhost", "myhost:", "http://myhost/app", "::1", "[::1]"])
async def test_address_without_a_port_is_rejected_only_for_the_tcp_check(package: Any, address: str) -> None:
    with pytest.raises(ValueError, match=r"has no port .* write it as HOST:PORT\. .* use a Group"):
        package.Service("web").register(address=address)
    package.Service("web").register(address=address, check=None)


async def test_invalid_check_is_not_blamed_on_an_address_without_a_port() -> None:
    with pytest.raises(ValueError, match=r"^check='health': .*or a path that starts with a slash$"):
        recipes.Service("web").register(address="myhost", check="health")


async def test_advice_for_an_address_without_a_port_works(node: EmbeddedNode, kv: recipes.Client) -> None:
    registry = recipes.Registry(kv)
    with pytest.raises(ValueError, match="has no port"):
        registry.register("web", node.endpoint.partition(":")[0], check="tcp")
    async with registry.register("web", node.endpoint, check="tcp") as registration:
        await eventually(lambda: registration.healthy)
    workers = recipes.Group(kv, "workers")
    async with workers.join("myhost"), workers.view() as view:
        assert [member.id for member in view.members] == ["myhost"]


@pytest.mark.parametrize(
    ("address_status", "web_status", "requested", "problem"),
    [
        (200, 400, "address address", ""),
        (400, 200, "address web web", ""),
        (301, 200, "address web web", ""),
        (0, 200, "address web web", ""),
        (503, 200, "address address", "HTTP 503"),
        (599, 200, "address address", "HTTP 599"),
        # The check tries the address again each time, because it may work once the application has started.
        (404, 503, "address web address web", "HTTP 503"),
        (400, 404, "address web address web", "HTTP 400.*HTTP 404.*Host: web"),
    ],
)
async def test_path_check_sends_the_service_name_as_the_host_if_the_address_is_rejected(
    address_status: int, web_status: int, requested: str, problem: str
) -> None:
    async with virtual_hosts(address=address_status, web=web_status) as (address, hosts):
        check: Any = health_check.check_of("/healthz", address, 30, "web")
        for _ in range(2):
            with pytest.raises(ProbeFailedError, match=problem) if problem else nullcontext():
                await check()
    assert hosts == requested.split()


@pytest.mark.parametrize(
    ("certified", "address_status", "web_status", "requested", "problem"),
    [
        ("127.0.0.1", 200, 503, "address address", ""),
        ("127.0.0.1", 421, 200, "address web web", ""),
        ("web", 503, 200, "web web", ""),
        ("web", 200, 503, "web web", "HTTP 503"),
        ("other", 200, 200, "", "not valid for '127.0.0.1'.*not valid for 'web'.*TLS name: web"),
    ],
)
async def test_https_path_check_accepts_a_certificate_for_the_address_or_for_the_service(
    certified: str,
    address_status: int,
    web_status: int,
    requested: str,
    problem: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    authority = TestAuthority(tmp_path)
    pair = authority.server("server", certified)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(pair.cert, pair.key)
    trusting = ssl.create_default_context(cafile=authority.file)
    # AsyncHTTPClient.configure() sets the defaults in the same way.
    monkeypatch.setitem(AsyncHTTPClient().defaults, "ssl_options", trusting)
    async with virtual_hosts(tls, address=address_status, web=web_status) as (address, hosts):
        check: Any = health_check.check_of("/healthz", f"https://{address}", 30, "web")
        for _ in range(2):
            with pytest.raises(ProbeFailedError, match=problem) if problem else nullcontext():
                await check()
    assert hosts == requested.split()
    logging.getLogger("tornado.general").warning("from the application")
    assert caplog.messages == ["from the application"]


@both_apis
async def test_instance_that_accepts_only_its_service_name_is_listed(api: Any, svc: Any) -> None:
    async with virtual_hosts(address=400, web=200) as (address, _):
        svc.register(address=address, check="/healthz", check_interval=60, drain=0)
        bare = api.Registry(svc.client).register("web", address, check="/healthz", check_interval=60)
        view = svc.discover("web")
        async with entered(svc), entered(bare):
            await eventually(lambda: len(view.available) == 2)


class CustomClient(SimpleAsyncHTTPClient):
    """Stands for another implementation, such as the curl client."""


@pytest.mark.parametrize("implementation", [None, CustomClient])
async def test_check_has_the_settings_of_the_applications_client_but_not_its_queue(implementation: Any) -> None:
    settings = {"hostname_mapping": {"web.invalid": "127.0.0.1"}, "max_clients": 1}
    AsyncHTTPClient().close()
    AsyncHTTPClient.configure(implementation, **(settings if implementation else {}))
    accepted: asyncio.Queue[asyncio.StreamWriter] = asyncio.Queue()
    try:
        async with (
            virtual_hosts(address=200) as (address, _),
            await asyncio.start_server(lambda _, writer: accepted.put_nowait(writer), "127.0.0.1") as silent,
        ):
            slow_call = AsyncHTTPClient(**settings).fetch(
                f"http://127.0.0.1:{silent.sockets[0].getsockname()[1]}", request_timeout=600
            )
            with closing(await accepted.get()) as writer:
                check: Any = health_check.check_of("/healthz", address.replace("127.0.0.1", "web.invalid"), 30, "web")
                assert await check()
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
                await slow_call
    finally:
        AsyncHTTPClient().close()
        AsyncHTTPClient.configure(None)


@pytest.mark.parametrize("implementation", [None, CustomClient, "tornado.curl_httpclient.CurlAsyncHTTPClient"])
async def test_login_in_the_url_replaces_the_applications_default_for_that_check_only(implementation: Any) -> None:
    if isinstance(implementation, str):
        pytest.importorskip("pycurl")
    logins = []

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            head = await reader.readuntil(b"\r\n\r\n")
            logins.extend(re.findall(rb"Authorization: Basic (\S+)", head))
            writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")

    AsyncHTTPClient().close()
    AsyncHTTPClient.configure(implementation, defaults={"auth_username": "shop", "auth_password": "default"})
    try:
        async with await asyncio.start_server(respond, "127.0.0.1") as server:
            address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            for url in f"http://ops:own@{address}/", f"http://{address}/":
                check: Any = health_check.check_of(url, address, 30, "web")
                assert await check()
    finally:
        AsyncHTTPClient().close()
        AsyncHTTPClient.configure(None)
    assert logins == [b64encode(b"ops:own"), b64encode(b"shop:default")]


async def test_check_accepts_headers_as_large_as_the_applications_client_does() -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 204 No Content\r\nPolicy: " + b"a" * 80_000 + b"\r\n\r\n")

    AsyncHTTPClient().close()
    with closing(AsyncHTTPClient(max_header_size=100_000)):
        async with await asyncio.start_server(respond, "127.0.0.1") as server:
            check: Any = health_check.check_of("/", f"127.0.0.1:{server.sockets[0].getsockname()[1]}", 30, "web")
            assert await check()
