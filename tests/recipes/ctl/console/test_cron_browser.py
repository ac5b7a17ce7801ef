"""The cron pages in a real browser, with a real worker."""

from __future__ import annotations

from urllib.parse import quote

import pytest

from recipes import sync
from tests.recipes.ctl.console.browser import PHONE, Browser
from tests.recipes.ctl.console.browser_fixtures import _shared_browser, browser, console, url
from tests.support.waiting import until

__all__ = ["_shared_browser", "browser", "console", "url"]

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.release]

LEAP_DAY = "0 3 29 2 *"


def test_console_run_now_triggers_a_cron_job_and_shows_its_traceback(
    browser: Browser, url: str, endpoint: str, namespace: str
) -> None:
    svc = sync.Service("shop", endpoints=endpoint, namespace=namespace, ttl=60)

    @svc.cron(LEAP_DAY, zone="Europe/Berlin")
    def report() -> None:
        raise OSError("the <b>printer</b> is jammed")

    @svc.task
    def sync_user(user: int) -> None: ...

    with svc:
        sync_user.schedule("user-7", LEAP_DAY, args=(7,))
        until(lambda: svc.client.range("fires.schedule/", prefix=True).count)
        browser.open(f"{url}/?in={quote(namespace)}")
        with browser.next_page():
            browser.click("1 cron job")
        browser.see(LEAP_DAY, "Europe/Berlin", "not yet", "shop.sync_user/user-7")
        for text in ("shop.report", "Run now", "Run it"):
            with browser.next_page():
                browser.click(text)
        browser.see("manual", "Traceback (most recent call last)", "OSError: the <b>printer</b> is jammed")
        browser.resize(PHONE)
        assert browser.width == PHONE
    browser.see("No worker declares it.")
    assert "Run now" not in browser.text
    assert not browser.complaints()
