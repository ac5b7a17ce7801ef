"""A real browser without a window: Debian's Chromium, driven through chromedriver.

No wait here is met by what was there before: a step to another page waits for that page itself, and words that are
expected to come are first checked to be missing.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from selenium import webdriver
from selenium.common.exceptions import StaleElementReferenceException, TimeoutException, WebDriverException
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.remote.webelement import WebElement
from selenium.webdriver.support.ui import WebDriverWait

SECONDS_MAX = 30
LATENCY_MS = 300

PHONE, DESKTOP = 390, 1280

FLAGS = (
    "--headless=new",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--hide-scrollbars",
)
"""Without a window, and without a word to anybody but the console."""

MARK_PAGE = "document.getElementById('main').dataset.left = ''"
IS_NEW_PAGE = "return document.readyState === 'complete' && !!document.querySelector('main:not([data-left])')"
"""The mark goes with its page, whether the next one is loaded or put in place by the scripts."""


class Browser:
    """One browser with one window.

    Args:
        driver: What drives it.
    """

    def __init__(self, driver: webdriver.Chrome) -> None:
        self.driver = driver

    def open(self, url: str, *, width: int = DESKTOP) -> None:
        """Open a page in a window of a certain width."""
        self.resize(width)
        self.driver.get(url)

    def reset(self) -> None:
        """Leave one empty tab, and no complaint."""
        first, *others = self.driver.window_handles
        for handle in others:
            self.driver.switch_to.window(handle)
            self.driver.close()
        self.driver.switch_to.window(first)
        self.driver.get("about:blank")
        self.complaints()

    def resize(self, width: int) -> None:
        """Give the window another width."""
        size = {"width": width, "height": 844, "deviceScaleFactor": 1, "mobile": width < 600}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)

    @contextmanager
    def far_away(self) -> Iterator[None]:
        """Let each answer come late, as on a slow network."""
        self.driver.set_network_conditions(latency=LATENCY_MS, throughput=-1)
        try:
            yield
        finally:
            self.driver.delete_network_conditions()

    @property
    def width(self) -> int:
        """How wide the page is, with what sticks out of the window."""
        width: int = self.driver.execute_script("return document.documentElement.scrollWidth")
        return width

    @property
    def text(self) -> str:
        """What the page says."""
        text: str = self.driver.execute_script("return document.getElementById('main').innerText")
        return text

    @property
    def focused(self) -> str:
        """The text of the link or button that has the keyboard; of another element its tag, as ``<main>``."""
        focused: str = self.driver.execute_script(
            "const at = document.activeElement; return at.matches('a, button') ? at.innerText : `<${at.localName}>`"
        )
        return focused

    def see(self, *texts: str) -> None:
        """Wait until the page says all of these. That does not tell that a step is done: see :meth:`comes`."""
        self._until(lambda: all(text in self.text for text in texts), f"not all of {texts}")

    @contextmanager
    def comes(self, *texts: str) -> Iterator[None]:
        """Expect that the page says none of these before the body, and all of them some time after it."""
        before = self.text
        assert not any(text in before for text in texts), f"some of {texts} are there already:\n{before}"
        yield
        self.see(*texts)

    @contextmanager
    def goes(self, text: str) -> Iterator[None]:
        """Expect that the page says this before the body, and no more some time after it."""
        self.see(text)
        yield
        self._until(lambda: text not in self.text, f"{text!r} stays")

    @contextmanager
    def next_page(self) -> Iterator[None]:
        """Wait until the page that the body leads to is there, and its scripts have run."""
        self.driver.execute_script(MARK_PAGE)
        yield
        # While the browser replaces the document, scripts can fail with several kinds of WebDriverException.
        self._until(lambda: self.driver.execute_script(IS_NEW_PAGE), "no new page", WebDriverException)

    def click(self, text: str, *, within: str = "main") -> None:
        """Click on the link or button with this text, and wait for the page that follows."""

        def clicked() -> bool:
            self.find(f"//{within}//*[self::a or self::button][normalize-space()='{text}']").click()
            return True

        with self.next_page():
            self._until(clicked, f"{text!r} cannot be clicked", StaleElementReferenceException)

    def focus(self, text: str, *, within: str = "main") -> None:
        """Give the keyboard to the link or button whose text begins so."""
        path = f"//{within}//*[self::a or self::button][starts-with(normalize-space(), '{text}')]"
        self.driver.execute_script("document.evaluate(arguments[0], document).iterateNext().focus()", path)

    def press(self, key: str) -> None:
        """Press a key, wherever the keyboard is."""
        webdriver.ActionChains(self.driver).send_keys(key).perform()

    def enter(self) -> None:
        """Press Enter, and wait for the page that follows."""
        with self.next_page():
            self.press(Keys.ENTER)

    def _until(self, is_met: Callable[[], bool], problem: str, *passing: type[Exception]) -> None:
        try:
            WebDriverWait(self.driver, SECONDS_MAX, 0.05, passing).until(lambda _: is_met())
        except TimeoutException:
            raise AssertionError(f"{problem} at {self.driver.current_url}:\n{self.text}") from None

    def find(self, path: str) -> WebElement:
        """Return the first element that an XPath names."""
        return self.driver.find_element(By.XPATH, path)

    def type(self, field: str, text: str) -> None:
        """Replace what a field holds."""
        element = self.driver.find_element(By.NAME, field)
        element.clear()
        element.send_keys(text)

    def complaints(self) -> list[str]:
        """Return what the browser held against pages since the last time: failing scripts, things not to be loaded."""
        entries = self.driver.get_log("browser")
        return [
            one["message"] for one in entries if one["level"] == "SEVERE" and "409 (Conflict)" not in one["message"]
        ]


@contextmanager
def start(*more_flags: str) -> Iterator[Browser]:
    """Run a browser; without one, skip the test, or fail it if ``TESTS_NEED_BROWSER`` is set, as it is in CI."""
    program = shutil.which("chromium") or shutil.which("google-chrome")
    driver = shutil.which("chromedriver")
    if program is None or driver is None:
        (pytest.fail if os.environ.get("TESTS_NEED_BROWSER") else pytest.skip)("Chromium or chromedriver is missing")
    options = webdriver.ChromeOptions()
    options.binary_location = program
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        for flag in (*FLAGS, *more_flags, f"--user-data-dir={Path(profile)}"):
            options.add_argument(flag)
        if hasattr(os, "geteuid") and os.geteuid() == 0:
            # Chromium refuses to start as root with its sandbox enabled.
            options.add_argument("--no-sandbox")
        chrome = webdriver.Chrome(options=options, service=Service(driver))
        try:
            # Make each lookup wait for elements that have not appeared yet.
            chrome.implicitly_wait(SECONDS_MAX)
            yield Browser(chrome)
        finally:
            chrome.quit()


@contextmanager
def running_console(endpoint: str, *flags: str) -> Iterator[str]:
    """Run ``kvctl console``, and yield the address that it prints."""
    flags += ("--endpoints", endpoint, "--listen", "127.0.0.1:0", "--open=false", "--command-timeout=30s")
    command = [sys.executable, "-m", "recipes.ctl", "console", *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            yield process.stdout.readline().split()[4]
        finally:
            process.terminate()
