"""A configuration with a base in a real browser, with a real service."""

from __future__ import annotations

from urllib.parse import quote

import pytest

from recipes import sync
from tests.recipes.config.samples import Shop
from tests.recipes.ctl.console.browser import PHONE, Browser
from tests.recipes.ctl.console.browser_fixtures import _shared_browser, browser, console, url
from tests.support.waiting import until

__all__ = ["_shared_browser", "browser", "console", "url"]

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.release]


def test_console_shows_the_source_of_each_field_and_redacts_the_secret_of_a_base(
    browser: Browser, url: str, endpoint: str, namespace: str
) -> None:
    svc = sync.Service("shop", endpoints=endpoint, namespace=namespace)
    settings = svc.config("config/shop", Shop, default=Shop(), base="config/common")
    common = sync.ConfigStore(svc.client, "config/common")

    @settings.on_change("level")
    def apply(old: str, new: str) -> None:
        raise ValueError(new)

    common.publish({"level": "<b>INFO</b>", "db": {"password": "s3cret"}, "beta": {"enabled": False}})
    with svc:
        until(lambda: common.schema() and settings.store.schema())
        settings.update(price=7)
        browser.open(f"{url}/configurations?in={quote(namespace)}&key=config/shop")
        browser.see("Merged with its bases", "price\t7\tconfig/shop", 'db.password\t"<secret>"\tconfig/common')
        browser.see('"<b>INFO</b>"', "Off")
        assert "s3cret" not in browser.text
        common.update({"level": "DEBUG"})
        browser.see('"DEBUG"\tconfig/common', "failed", "apply raised ValueError")
        browser.resize(PHONE)
        assert browser.width == PHONE
        with browser.next_page():
            browser.click("config/common")
        browser.see("use this one as a base", '"password": "<secret>"', "shop", "failed")
        assert "s3cret" not in browser.text
    assert not browser.complaints()
