"""A user with a narrow role goes through the pages of the recipes in a browser, on three members."""

from __future__ import annotations

import io

import pytest

from recipes.ctl.cli import main
from recipes.sync import Client, ConfigStore, Lock, Queue, Registry, Topic, Work
from recipes.testing import EmbeddedCluster
from tests.recipes.ctl.console import browser as browsers
from tests.recipes.ctl.console.browser import Browser, running_console

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.release]

PAGES = {
    "service": "Services",
    "lock": "Locks and leaders",
    "work": "Work recipe",
    "cron": "Cron jobs",
    "partitioner": "Partitions",
    "topic": "Topics",
    "config-editor": "Configurations",
    "queue": "Queues",
}
"""The entry in the menu of each recipe that the role is granted."""

CHOSEN = "return [...document.querySelectorAll('[type=radio]:checked')].map((one) => Number(one.value))"


def fill(kv: Client, owner: str) -> None:
    Work(kv, f"{owner}-work").submit("a")
    kv.put(f"work/{owner}-work/workers/w", "")
    kv.put(f"fires.last/{owner}-cron", "2020-01-01T01:00:00Z")
    kv.put(f"partitions/{owner}-partitioner/count", "1")
    Topic(kv, f"{owner}-topic").publish("a")
    settings = ConfigStore(kv, f"{owner}-config-editor")
    settings.publish({"size": 1})
    settings.stage({"size": 2}, percent=10)
    queue = Queue(kv, f"{owner}-queue")
    queue.put_many(["a", "b", "c"])
    with queue.consumer() as jobs:
        for _ in range(3):
            jobs.claim(timeout=60).reject("no answer")


def secure(kv: Client, endpoint: str) -> None:
    for user in ("root", "team"):
        kv.auth.add_user(user, "pw")
        kv.auth.add_role(user)
        kv.auth.grant_role(user, user)
    kv.auth.grant_permission("team", "readwrite", "app", prefix=True)
    for recipe in PAGES:
        command = ["role", "grant-recipe", "team", recipe, f"ours-{recipe}", "--endpoints", endpoint]
        assert main([*command, "--command-timeout=60s"], io.BytesIO(), io.BytesIO(), io.BytesIO(), {}) == 0
    kv.auth.enable()


def visit_recipes(browser: Browser) -> None:
    for recipe, entry in PAGES.items():
        browser.click(entry, within="nav")
        browser.see(f"ours-{recipe}")
        assert "theirs" not in browser.text
        browser.click(f"ours-{recipe}")
        assert browser.find("//h1").text == f"ours-{recipe}"

    browser.click("Drop")
    browser.click("Drop it")
    browser.see("1 item dropped", "Failing")
    browser.click("Overview", within="nav")
    browser.see("Queue ours-queue is failing")

    browser.click("Configurations", within="nav")
    browser.click("ours-config-editor")
    browser.click("Abort rollout")
    browser.see("Abort the canary rollout of ours-config-editor?")
    browser.click("Abort rollout")
    browser.see("The canary rollout was aborted")


def visit_keys(browser: Browser, root: Client) -> None:
    chosen = [root.put("app/k", value).revision for value in ("created", "edited")]
    root.delete("app/k")
    for _ in range(10):
        root.put("apple ", "")
    root.put("app/k", "restored")
    browser.click("Keys", within="nav")
    browser.see("apple␣")
    assert "theirs" not in browser.text
    browser.focus("app/")
    browser.enter()
    browser.click("k")
    browser.see("created", "edited", "deleted", "restored")
    for name, revision in zip(("old", "new"), chosen, strict=True):
        browser.find(f"//input[@name='{name}'][@value='{revision}']").click()
    with browser.comes("written meanwhile"):
        root.put("app/k", "written meanwhile")
    assert browser.driver.execute_script(CHOSEN) == chosen[::-1]
    browser.click("Compare")
    browser.see(f"From revision {chosen[0]} to {chosen[1]}")


def test_narrow_role_uses_the_pages_of_its_recipes_on_three_members() -> None:
    with EmbeddedCluster(3, flags=["--bcrypt-cost=4"]) as cluster:
        with Client(cluster.endpoints, timeout=60) as kv:
            fill(kv, "ours")
            fill(kv, "theirs")
            secure(kv, cluster.endpoints[0])
        with (
            Client(cluster.endpoints, user="root", password="pw", timeout=60) as root,
            Registry(root).register("ours-service", "127.0.0.1:80", ttl=600),
            Lock(root, "ours-lock", ttl=600),
            Lock(root, "theirs-lock", ttl=600),
            running_console(",".join(cluster.endpoints)) as printed,
            browsers.start() as browser,
        ):
            browser.open(printed.partition("?")[0] + "sign-in")
            browser.type("user", "team")
            browser.type("password", "pw")
            browser.click("Sign in")
            visit_recipes(browser)
            visit_keys(browser, root)
            assert [text for text in browser.complaints() if "401" not in text] == []
