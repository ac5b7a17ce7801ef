"""What a browser shows when a session ends, a download fails, or the cluster's leader changes during a write."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from recipes.sync import Client, ConfigStore
from recipes.testing import EmbeddedCluster
from tests.recipes.ctl.console.browser import Browser, running_console
from tests.recipes.ctl.console.browser_fixtures import _shared_browser, browser, console, store, url
from tests.support.processes import NodeProcess

__all__ = ["_shared_browser", "browser", "console", "store", "url"]

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.one_server_suffices]

IS_IN_VIEW = "const top = document.getElementById('difference').getBoundingClientRect().top; return top < innerHeight"


def test_diff_of_a_long_history_is_in_view(browser: Browser, url: str, store: Client, namespace: str) -> None:
    for size in range(20):
        ConfigStore(store, f"{namespace}c").publish({"size": size})
    for page, control in (("keys", "Compare"), ("configurations", "What changed")):
        browser.open(f"{url}/{page}?key={namespace}c")
        browser.focus(control)
        browser.enter()
        browser._until(lambda: browser.driver.execute_script(IS_IN_VIEW), "the diff is below the fold")


@pytest.mark.release
def test_open_tab_says_when_its_session_has_ended_and_a_failed_snapshot_says_why(browser: Browser) -> None:
    with NodeProcess(args=["--bcrypt-cost=4"]) as node, running_console(node.endpoint) as printed:
        with Client(node.endpoint, timeout=30) as kv:
            for user in ("root", "ann"):
                kv.auth.add_user(user, "pw")
            kv.auth.grant_role("root", "root")
            kv.auth.enable()
        url = printed.partition("/?")[0]
        browser.open(f"{url}/members")
        browser.type("user", "ann")
        browser.type("password", "pw")
        browser.click("Sign in")
        browser.focus("Download from")
        browser.enter()
        browser.see("Permission denied")

        browser.open(f"{url}/members")
        with browser.comes("Reload it to sign in again"):
            sign_out = "const form = document.querySelector('nav form');"
            browser.driver.execute_script(
                sign_out + "fetch(form.action, {method: 'POST', body: new URLSearchParams(new FormData(form))})"
            )
        # A tab that was hidden meanwhile connects again, and is refused.
        with browser.goes("Reload it to sign in again"):
            browser.driver.execute_script("document.getElementById('banner').textContent = ''")
        with browser.comes("Reload it to sign in again"):
            browser.driver.execute_script("dispatchEvent(new Event('pageshow'))")


@pytest.mark.release
def test_write_happens_once_although_the_leader_changes(browser: Browser) -> None:
    with (
        EmbeddedCluster(3) as cluster,
        running_console(",".join(cluster.endpoints), "--public") as url,
        ThreadPoolExecutor() as threads,
    ):
        leader, followers = cluster.leader(), cluster.followers()
        with Client([one.endpoint for one in followers], timeout=30) as kv:
            kv.put("k", "old")
            browser.open(f"{url}keys/edit?key=k")
            browser.type("value", "new")
            browser.click("Preview changes")
            # The write cannot end while the leader is frozen, unless the others elect a new one.
            leader.pause()
            clicked = threads.submit(browser.click, "Write")
            kv.put("after the election", "")
            leader.resume()
            clicked.result()
            if "Saved " not in browser.text:
                browser.see("The change may or may not have been made")
                browser.click("Preview changes")
                if "No differences" not in browser.text:
                    browser.click("Write")
            assert (kv.get("k").text, kv.get("k").version) == ("new", 2)
