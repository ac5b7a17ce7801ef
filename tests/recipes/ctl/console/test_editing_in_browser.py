"""What only a real browser does to a form: it restores text on Back, and sends it twice on a double click."""

from __future__ import annotations

from urllib.parse import quote

import pytest

from recipes.sync import Client, ConfigStore, Service
from tests.recipes.ctl.console.browser import Browser
from tests.recipes.ctl.console.browser_fixtures import _shared_browser, browser, console, store, url
from tests.support.waiting import until

__all__ = ["_shared_browser", "browser", "console", "store", "url"]

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.one_server_suffices]

EDITORS = pytest.mark.parametrize(("path", "field"), [("/configurations/publish", "document"), ("/keys/edit", "value")])
MINE = "size: 2\ncolor: red"
CLICK_TWICE = "const one = document.querySelector('main button'); one.click(); setTimeout(() => one.click(), 100)"


@pytest.mark.parametrize("exists", [True, False])
@EDITORS
def test_console_back_button_keeps_the_text_and_shows_a_conflict(
    browser: Browser, url: str, store: Client, namespace: str, path: str, field: str, exists: bool
) -> None:
    key = f"{namespace}shop.yaml"
    if exists:
        ConfigStore(store, key).publish("size: 1\ncolor: red")
    browser.open(f"{url}{path}?key={quote(key)}")
    browser.type(field, MINE)
    browser.click("Preview changes")
    ConfigStore(store, key).publish("size: 1\ncolor: blue")
    with browser.next_page():
        browser.driver.back()
    until(lambda: browser.find("//textarea").get_property("value") == MINE)
    browser.click("Preview changes")
    assert "Overwrite with mine" in browser.text
    browser.click("Continue editing")
    browser.click("Preview changes")
    browser.see("- color: blue", "+ color: red")
    browser.click("Overwrite with mine")
    item = store.get(key)
    assert item is not None
    assert item.text == MINE
    assert browser.complaints() == []


def test_console_back_button_shows_a_conflict_after_a_link_opened_the_form(
    browser: Browser, url: str, store: Client, namespace: str
) -> None:
    configuration = ConfigStore(store, f"{namespace}shop.yaml")
    configuration.publish("size: 1\ncolor: red")
    browser.open(f"{url}/configurations?in={quote(namespace)}&key=shop.yaml")
    browser.click("Change")
    browser.type("document", MINE)
    browser.click("Preview changes")
    configuration.publish("size: 1\ncolor: blue")
    with browser.next_page():
        browser.driver.back()
    until(lambda: browser.find("//textarea").get_property("value") == MINE)
    browser.click("Preview changes")
    assert "Overwrite with mine" in browser.text


@EDITORS
def test_console_second_tab_shows_a_conflict(
    browser: Browser, url: str, store: Client, namespace: str, path: str, field: str
) -> None:
    key = f"{namespace}shop.yaml"
    ConfigStore(store, key).publish("size: 1")
    for text in ("size: 2", "size: 3"):
        browser.driver.switch_to.new_window("tab")
        browser.open(f"{url}{path}?key={quote(key)}")
        browser.type(field, text)
        browser.click("Preview changes")
    for tab in browser.driver.window_handles[1:]:
        browser.driver.switch_to.window(tab)
        browser.click("Write" if field == "value" else "Publish")
    browser.see("while you were editing", "Overwrite with mine")
    item = store.get(key)
    assert item is not None
    assert item.version == 2


@EDITORS
def test_console_double_click_saves_once_and_reports_success(
    browser: Browser, url: str, store: Client, namespace: str, path: str, field: str
) -> None:
    key = f"{namespace}shop.yaml"
    browser.open(f"{url}{path}?key={quote(key)}")
    browser.type(field, MINE)
    browser.click("Preview changes")
    with browser.far_away(), browser.next_page():
        browser.driver.execute_script(CLICK_TWICE)
    browser.see("Saved " if field == "value" else "Published.")
    item = store.get(key)
    assert item is not None
    assert (item.text, item.version) == (MINE, 1)


def test_console_second_click_does_not_confirm_the_next_page(
    browser: Browser, url: str, store: Client, namespace: str
) -> None:
    store.put(f"{namespace}k", "value")
    browser.open(f"{url}/keys/delete?key={namespace}k")
    click = "new MouseEvent('click', {detail: 2, bubbles: true, cancelable: true})"
    assert not browser.driver.execute_script(f"return document.querySelector('main button').dispatchEvent({click})")


def test_console_editor_has_its_own_text_after_going_back_several_entries(
    browser: Browser, url: str, store: Client, namespace: str
) -> None:
    store.put(f"{namespace}a", "value of a")
    store.put(f"{namespace}b", "value of b")
    browser.open(f"{url}/keys?key={namespace}a")
    for label in ("Edit", "Cancel", "b", "Edit"):
        browser.click(label)
    browser.type("value", "typed for b")
    with browser.next_page():
        browser.driver.execute_script("history.go(-3)")
    browser.see(f"Edit {namespace}a")
    assert browser.find("//textarea").get_property("value") == "value of a"


def test_console_double_click_runs_a_cron_job_once(browser: Browser, url: str, endpoint: str, namespace: str) -> None:
    svc = Service("shop", endpoints=endpoint, namespace=namespace, ttl=60)
    svc.cron("0 3 29 2 *", name="report")(lambda: None)
    with svc:
        until(lambda: svc.client.range("fires.schedule/", prefix=True).count)
        browser.open(f"{url}/timetables?in={quote(namespace)}&job=report")
        for runs in (1, 2):
            browser.click("Run now")
            with browser.far_away(), browser.next_page():
                browser.driver.execute_script(CLICK_TWICE)
            assert svc.client.range("fires/report/", prefix=True).count == runs
