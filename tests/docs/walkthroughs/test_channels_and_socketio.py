"""The two chats of the guide to Channels and Socket.IO, in a real browser with two servers each."""

from __future__ import annotations

import re
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

from tests.docs.walkthroughs.walkthrough import MARKS, Walkthrough, with_free_ports
from tests.recipes.ctl.console.browser import start
from tests.support.waiting import until
from tests.tools.pages import CODE, ROOT

pytestmark = MARKS

CLIENT_URL = re.compile(r"https://cdn\.socket\.io/(?P<version>[\d.]+)/")


STARTING = """
```console
# Terminal 1
...
$ {command}
...
... http://127.0.0.1:{port}...
...
```
"""


def example(name: str) -> str:
    """Return the source of a chat, with free ports in the commands of its docstring."""
    return with_free_ports((ROOT / "examples/frameworks" / name).read_text())


def chat(name: str, source: str, directory: Path) -> None:
    (directory / name).write_text(source)
    servers = re.findall(r"(?m)^    (.* --port (\d+) &)$", source)
    with closing(Walkthrough(directory)) as reader, start() as browser:
        reader.read("export KVCTL_ENDPOINTS=embedded:./data")
        for command, port in servers:
            reader.read(STARTING.format(command=command, port=port))
        reader.finish()

        driver = browser.driver
        tabs = []
        for _, port in servers:
            driver.switch_to.new_window("tab")
            driver.get(f"http://127.0.0.1:{port}/")
            until(driver.find_element(By.ID, "line").is_enabled)
            tabs.append(driver.current_window_handle)

        def shown() -> str:
            return driver.find_element(By.ID, "log").text

        lines = []
        for author, line in zip(tabs, ["hello", "grüß dich"], strict=True):
            driver.switch_to.window(author)
            driver.find_element(By.ID, "line").send_keys(line, Keys.ENTER)
            lines.append(line)
            for tab in tabs:
                driver.switch_to.window(tab)
                until(lambda: shown().splitlines() == lines, shown)


def test_channels_chat_connects_the_browsers_of_two_servers(tmp_path: Path) -> None:
    chat("django_chat.py", example("django_chat.py"), tmp_path)


@pytest.mark.parametrize(("name", "setting"), [("django_chat.py", "CHANNEL_LAYERS"), ("flask_chat.py", "Manager()")])
def test_guide_shows_the_settings_of_the_chats(name: str, setting: str) -> None:
    guide = (ROOT / "docs/how-to/channels-and-socketio.md").read_text()
    [sample] = [code for _, code in CODE.findall(guide) if setting in code]
    assert set(sample.splitlines()) <= set(example(name).splitlines())


@pytest.mark.release
@pytest.mark.skipif(not shutil.which("npm"), reason="needs npm for Socket.IO's JavaScript client")
def test_socketio_chat_connects_the_browsers_of_two_servers(tmp_path: Path) -> None:
    """Flask serves the chat's version of the client, so that the browser needs no internet access."""
    text = example("flask_chat.py")
    package = f"socket.io-client@{CLIENT_URL.search(text)['version']}"
    options = ["--prefix", tmp_path, "--ignore-scripts", "--no-audit", "--prefer-offline"]
    subprocess.run(["npm", "install", *options, package], check=True)
    (tmp_path / "node_modules/socket.io-client/dist").rename(tmp_path / "static")
    chat("flask_chat.py", CLIENT_URL.sub("/static/", text), tmp_path)
