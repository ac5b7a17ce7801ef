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

from tests.docs.pages import ROOT
from tests.docs.walkthroughs.walkthrough import MARKS, Walkthrough, with_free_ports
from tests.recipes.ctl.console.browser import start
from tests.support.waiting import until

pytestmark = MARKS

CLIENT_URL = re.compile(r"https://cdn\.socket\.io/(?P<version>[\d.]+)/")


def section(heading: str) -> str:
    """Return the guide's introduction and one of its sections."""
    introduction, *sections = (ROOT / "docs/how-to/channels-and-socketio.md").read_text().split("\n## ")
    return with_free_ports(introduction + next(text for text in sections if text.startswith(heading)))


def chat(text: str, directory: Path) -> None:
    with closing(Walkthrough(directory)) as reader, start() as browser:
        reader.read(text)
        reader.finish()

        driver = browser.driver
        tabs = []
        for url in re.findall(r"`(http://127.0.0.1:\d+/)`", text):
            driver.switch_to.new_window("tab")
            driver.get(url)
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
    chat(section("A channel layer"), tmp_path)


@pytest.mark.release
@pytest.mark.skipif(not shutil.which("npm"), reason="needs npm for Socket.IO's JavaScript client")
def test_socketio_chat_connects_the_browsers_of_two_servers(tmp_path: Path) -> None:
    """Flask serves the guide's version of the client, so that the browser needs no internet access."""
    text = section("A client manager")
    package = f"socket.io-client@{CLIENT_URL.search(text)['version']}"
    options = ["--prefix", tmp_path, "--ignore-scripts", "--no-audit", "--prefer-offline"]
    subprocess.run(["npm", "install", *options, package], check=True)
    (tmp_path / "node_modules/socket.io-client/dist").rename(tmp_path / "static")
    chat(CLIENT_URL.sub("/static/", text), tmp_path)
