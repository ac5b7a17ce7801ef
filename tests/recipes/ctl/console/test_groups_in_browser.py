"""From the overview to a stuck consumer group, its dead letters and a process's problem, in a real browser."""

import logging
import os

import pytest

from recipes._core.problems import ProblemReporter
from recipes.sync import Service, Topic
from tests.recipes.ctl.console.browser import PHONE
from tests.recipes.ctl.console.browser_fixtures import HOSTILE, _shared_browser, browser, console, url  # noqa: F401
from tests.support.waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.release]


@pytest.fixture
def svc(endpoint, namespace, monkeypatch):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "60s")
    return Service("billing", endpoints=endpoint, namespace=namespace, ttl=600)


def test_console_retries_dead_letters_and_flags_a_group_without_members(browser, url, svc, namespace):  # noqa: F811
    calls = []

    @svc.subscribe("orders", group="invoices", max_tries=1)
    def record(text: str) -> None:
        calls.append(text)
        if calls.count(text) == 1:
            raise ValueError("the printer is jammed")

    with svc:
        for text in "abc":
            svc.publish("orders", text)
        until(lambda: len(Topic(svc.client, "orders").consume("invoices").dead_letters()) == 3, lambda: str(calls))
        browser.open(f"{url}/topics?in={namespace}&topic=orders")
        browser.see("the printer is jammed")
        browser.click("Retry")
        browser.see("1 message requeued for invoices")
        browser.click("Retry all")
        browser.see("2 messages requeued for invoices")
        until(lambda: sorted(calls) == list("aabbcc"), lambda: str(calls))
    browser.open(f"{url}/?in={namespace}", width=PHONE)
    with browser.comes(f"Group invoices of topic orders of {namespace} has no member"):
        svc.publish("orders", "d")
    browser.click("View", within="li[contains(., 'no member')]")
    browser.see("invoices has no member", "1 message is waiting")
    assert browser.width <= PHONE
    assert browser.complaints() == []


def test_console_shows_the_problem_of_a_web_process_until_it_ends(browser, url, svc, namespace):  # noqa: F811
    reporter = ProblemReporter(svc._runtime.client, logging.getLogger("recipes.example"), "example", HOSTILE)
    with svc:
        browser.open(f"{url}/?in={namespace}", width=PHONE)
        with browser.comes("has a problem in", f":{os.getpid()}", HOSTILE):
            reporter.report("it is dry", "fill it")
        browser.click("View", within="li[contains(., 'has a problem')]")
        browser.see("Problems", f"{HOSTILE}: it is dry", "fill it")
        assert browser.width <= PHONE
        with browser.goes("it is dry"):
            reporter.clear()
    assert browser.complaints() == []


def test_console_pauses_a_group_skips_its_stuck_message_and_resumes_it(browser, url, svc, namespace):  # noqa: F811
    handled = []

    @svc.subscribe("orders", group="invoices", max_tries=None, retry_delay=300)
    def record(text: str) -> None:
        if text == "stuck":
            raise ValueError("the printer is jammed")
        handled.append(text)

    with svc:
        svc.publish("orders", "stuck", key=7, id=HOSTILE.replace("/", ""))
        svc.publish("orders", "behind", key=7)
        browser.open(f"{url}/topics?in={namespace}&topic=orders", width=PHONE)
        browser.see("invoices is retrying")
        browser.click("Pause")
        browser.see("Paused invoices", "invoices is paused since")
        # On a phone the button is below the visible area, and WebDriver does not wait for smooth scrolling.
        browser.driver.execute_script("scrollTo({top: document.body.scrollHeight, behavior: 'instant'})")
        browser.click("Skip this message")
        browser.see("It becomes a dead letter")
        browser.click("Skip")
        browser.see("an operator skipped it")
        assert handled == []
        assert browser.width <= PHONE
        browser.click("Resume")
        browser.see("Resumed invoices")
        until(lambda: handled == ["behind"], lambda: str(handled))
    assert browser.complaints() == []
