"""The console in a real browser, as ``kvctl console`` serves it."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack
from urllib.parse import quote, urlsplit

import pytest
from pydantic import BaseModel
from selenium.webdriver.common.keys import Keys

from recipes.sync import Client, ConfigStore, HotConfig, Lock, Queue, Registry, Service, Topic, Work
from recipes.testing import EmbeddedNode
from tests.kvserver.web.proxies import installed
from tests.recipes.ctl.console.browser import DESKTOP, PHONE, Browser, running_console
from tests.recipes.ctl.console.browser_fixtures import (
    HOSTILE,
    Console,
    DocumentedNginx,
    _shared_browser,
    browser,
    console,
    store,
    url,
)
from tests.support.waiting import until

__all__ = ["_shared_browser", "browser", "console", "store", "url"]

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.one_server_suffices]


def test_console_pages_update_live_and_keys_can_be_edited_in_a_browser(
    browser: Browser, url: str, store: Client, namespace: str
) -> None:
    store.put(f"{namespace}app", '{"size": 4}')
    browser.open(url)
    browser.see("Members", "leader")
    browser.click("Keys", within="nav")
    browser.see("Choose a key")
    browser.open(f"{url}/keys?below={namespace}")
    browser.click("app")
    browser.see("JSON", '"size": 4')
    with browser.comes('"size": 5'):
        # Another client changes the key while the page is open.
        store.put(f"{namespace}app", '{"size": 5}')
    with browser.comes("second key"):
        store.put(f"{namespace}second key", "x")
    browser.click("Edit")
    browser.type("value", '{"size": 6}')
    with browser.comes("Another client changed this key since you started"):
        store.put(f"{namespace}app", '{"size": 7}')
    browser.click("Preview changes")
    browser.see("Another client changed this key while you were editing", '"size": 7', '"size": 6')
    browser.click("Overwrite with mine")
    browser.see("Saved ", '"size": 6')
    assert browser.complaints() == []


@pytest.fixture
def everything(node: EmbeddedNode, namespace: str) -> Iterator[Client]:
    """One of each thing that the console shows, all with a name that wants to be markup."""
    with Client(node.endpoint, namespace=namespace, timeout=30) as kv:
        ConfigStore(kv, f"config/{HOSTILE}").publish('{"text": "<b>bold</b>"}', who=HOSTILE, why=HOSTILE)
        Topic(kv, HOSTILE).publish(HOSTILE)
        queue = Queue(kv, HOSTILE, max_tries=1)
        queue.put(HOSTILE)
        with queue.consumer(ttl=600) as jobs:
            jobs.claim(timeout=30).nack(HOSTILE)
        Work(kv, HOSTILE).submit(HOSTILE)
        kv.put(f"work/{HOSTILE}/workers/{HOSTILE}", HOSTILE)
        kv.put(f"fires.last/{HOSTILE}", HOSTILE)
        kv.put(f"fires/{HOSTILE}/{HOSTILE}", f"{HOSTILE} {HOSTILE}")
        kv.put(f"partitions/{HOSTILE}/members/{HOSTILE}", "")
        texts = dict.fromkeys(
            ("host", "version", "service_version", "state", "kind", "name", "pool", "schedule", "zone"), HOSTILE
        )
        worker = {**texts, "pid": 1, "started": 0, "pools": [HOSTILE]}
        kv.put(f"services.processes/{HOSTILE}/00/{HOSTILE}", json.dumps(worker))
        kv.put(f"services.handlers/{HOSTILE}/00.json", json.dumps([texts]))
        kv.put(f"services.workers/{HOSTILE}/stopped {HOSTILE}.status", "draining")
        with (
            Registry(kv).register(HOSTILE, HOSTILE, instance_id=HOSTILE, metadata={HOSTILE: HOSTILE}, ttl=600),
            Lock(kv, HOSTILE, owner=HOSTILE, ttl=600),
        ):
            yield kv


def test_console_pages_escape_hostile_html_and_do_not_overflow_the_viewport(
    browser: Browser, console: Console, node: EmbeddedNode, everything: Client, namespace: str
) -> None:
    url = console(node.endpoint)
    name, inside = quote(HOSTILE), f"in={namespace}"
    for path in (
        "/",
        f"/?{inside}",
        f"/keys?below={namespace}config/",
        f"/keys?key={namespace}config/{name}",
        f"/keys/edit?key={namespace}config/{name}",
        f"/keys/delete?key={namespace}config/{name}",
        f"/search?for=onerror&below={namespace}",
        f"/services?{inside}",
        f"/services?{inside}&service={name}",
        f"/workers?{inside}",
        f"/workers?{inside}&service={name}",
        f"/workers?{inside}&service={name}&worker={name}",
        f"/locks?{inside}",
        f"/locks?{inside}&lock={name}",
        f"/queues?{inside}",
        f"/queues?{inside}&queue={name}",
        f"/queues/jobs?{inside}&queue={name}",
        f"/topics?{inside}",
        f"/topics?{inside}&topic={name}",
        f"/work?{inside}",
        f"/work?{inside}&pool={name}",
        f"/timetables?{inside}",
        f"/timetables?{inside}&job={name}",
        f"/partitions?{inside}",
        f"/partitions?{inside}&group={name}",
        f"/configurations?{inside}",
        f"/configurations?{inside}&key=config/{name}",
        f"/configurations/publish?{inside}&key=config/{name}",
        "/members",
        "/users",
    ):
        browser.open(url + path, width=PHONE)
        # These pages get their content from a watch, so the test has to wait for it.
        if path in (f"/?{inside}", f"/locks?{inside}", f"/configurations?{inside}"):
            browser.see("<img src=x")
        if path not in ("/", "/members", "/users"):
            assert "<img src=x" in browser.driver.page_source.replace("&lt;", "<"), path
        assert browser.driver.execute_script(MARKUP) == 0, path
        assert browser.driver.title != "taken", path
        assert browser.width <= PHONE, path
        browser.resize(DESKTOP)
        assert browser.width <= DESKTOP, path
    assert browser.complaints() == []


def test_console_user_can_navigate_from_the_overview_to_a_failing_job_and_cancel_it(
    browser: Browser, url: str, endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    svc = Service("shop", endpoints=endpoint, namespace=namespace, ttl=600)

    @svc.task(retry_delay=3600)
    def send_receipt(order: int) -> None:
        raise ConnectionError("<img src=x> " + "unreachable" * 30)

    with svc:
        job_id = send_receipt.enqueue(7)
        browser.open(f"{url}/?in={namespace}")
        browser.click("Queues", within="nav")
        browser.click("shop.send_receipt")
        browser.click("Browse jobs")
        browser.see("Delayed 1")
        browser.click(job_id)
        browser.see('"order": 7', "Next retry", "in send_receipt", "ConnectionError: <img src=x>")
        assert browser.driver.execute_script(MARKUP) == 0
        browser.resize(PHONE)
        assert browser.width <= PHONE
        browser.click("Cancel job")
        browser.click("Cancel the job")
        browser.see("was waiting, and is removed", "All 0")
        assert send_receipt.status(job_id) is None
    assert browser.complaints() == []


MARKUP = "return document.querySelectorAll('main img, main svg[onload], main [onerror]').length"


def test_console_recipe_pages_update_live_in_a_browser(
    browser: Browser, console: Console, node: EmbeddedNode, namespace: str
) -> None:
    url = console(node.endpoint)
    with Client(node.endpoint, namespace=namespace, timeout=30) as kv:
        browser.open(f"{url}/services?in={namespace}")
        browser.see("No service is registered here")
        with ExitStack() as stack:
            with browser.comes("invoices", "all up"):
                registration = stack.enter_context(Registry(kv).register("invoices", "10.0.0.5:80", ttl=600))
            with browser.comes("none up"):
                registration.update(status="draining")
            browser.open(f"{url}/locks?in={namespace}")
            with browser.comes("jobs/weekly", "annika"):
                stack.enter_context(Lock(kv, "jobs/weekly", owner="annika", ttl=600))
            with browser.comes("No locks are held"):
                stack.close()
        browser.open(f"{url}/queues?in={namespace}")
        with browser.comes("postcards"):
            Queue(kv, "postcards").put("to ada")
        browser.open(f"{url}/topics?in={namespace}")
        with browser.comes("1 topic with 1 message"):
            Topic(kv, "orders").publish("order 1")
        store = ConfigStore(kv, "config/app")
        store.publish('{"size": 1}')
        browser.open(f"{url}/configurations?in={namespace}&key=config/app")
        with browser.comes('"size": 2', "more load"):
            store.publish('{"size": 2}', why="more load")
    assert browser.complaints() == []


def test_console_user_can_navigate_from_the_overview_to_view_workers_and_drain_an_instance(
    browser: Browser, url: str, endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    svc = Service("shop", endpoints=endpoint, namespace=namespace, ttl=600)
    svc.register(address="10.0.0.5:80", check=None, drain=0)
    svc.task(name="import-rows", pool="imports")(lambda: None)
    with svc:
        browser.open(f"{url}/?in={namespace}")
        browser.click("1 service, 1 instance")
        browser.click("shop")
        browser.click("Drain")
        browser.see("set manually")
        until(lambda: svc.client.get("services.workers/shop/10.0.0.5:80.status"))
        browser.click("Overview", within="nav")
        browser.click("1 worker")
        browser.see("imports", "1 worker", "1 task")
        (worker,) = svc.workers()
        browser.click(f"{worker.host}:{worker.pid}")
        browser.see("Running", "import-rows")
        with browser.comes("no longer running"):
            svc.stop()
    browser.open(f"{url}/services?in={namespace}&service=shop")
    with browser.goes("Stopped while out of rotation"):
        browser.click("Bring back")
    assert browser.complaints() == []


class Settings(BaseModel):
    size: int = 1


def test_console_overview_alerts_appear_and_clear_live(
    browser: Browser, url: str, store: Client, namespace: str
) -> None:
    shop = f"{namespace}shop/"
    kv = store.namespaced(shop)
    queue = Queue(kv, "mail", max_tries=1)
    browser.open(f"{url}/?in={namespace}")
    with (
        HotConfig(kv, "config/app", model=Settings, default=Settings()),
        Registry(kv).register("web", "10.0.0.5:80", ttl=600) as web,
        queue.consumer(ttl=600) as jobs,
    ):
        browser.see("All is well", "1 service")
        with browser.comes(
            f"1 process rejected the configuration {shop}config/app",
            f"1 dead letter in mail of {shop}",
            f"Service web of {shop} is not up",
        ):
            kv.put("config/app", '{"size": "large"}')
            queue.put("to ada")
            jobs.claim(timeout=30).nack("no such user")
            web.update(status="down")
        with browser.comes("All is well"):
            kv.put("config/app", '{"size": 2}')
            queue.retry()
            web.update(status="up")
    browser.see(f"Service web of {shop} has no instance left")


def test_console_alerts_once_for_a_rejection_and_lists_the_process(
    browser: Browser, url: str, endpoint: str, namespace: str
) -> None:
    svc = Service("billing", endpoints=endpoint, namespace=namespace)
    svc.config("config/app", Settings, default=Settings())
    with svc:
        svc.client.put("config/app", '{"size": "large"}')
        until(lambda: any(b"config_rejected" in item.value for item in svc.client.range("", prefix=True)))
        browser.open(f"{url}/?in={namespace}")
        browser.see("1 process rejected the configuration")
        assert "has a problem" not in browser.text
        browser.open(f"{url}/configurations?in={namespace}&key=config/app")
        browser.see("Processes", "billing", "stays listed")


class Haproxy(DocumentedNginx):
    """haproxy before a console, with the same path prefix."""

    def __init__(self, program: str, console: str) -> None:
        super().__init__(program, console)
        lines = (
            f"listen console\nmode http\nbind {self.endpoint}",
            *(f"timeout {kind} 60s" for kind in ("connect", "client", "server")),
            "http-request return status 200 if { path /health }",
            "http-request replace-path /console/(.*) /\\1",
            "http-request set-header X-Forwarded-Prefix /console",
            f"server console {urlsplit(console).netloc}\n",
        )
        (self.data_dir / "conf").write_text("\n".join(lines))
        self.args = [program, "-db", "-f", str(self.data_dir / "conf")]


@pytest.mark.parametrize(("name", "kind"), [("nginx", DocumentedNginx), ("haproxy", Haproxy)])
def test_console_works_under_a_path_prefix_behind_a_proxy(
    browser: Browser, node: EmbeddedNode, namespace: str, name: str, kind: type[DocumentedNginx]
) -> None:
    program = installed(name) or pytest.skip(f"{name} is not installed")
    with (
        running_console(node.endpoint) as printed,
        kind(program, printed.partition("/?")[0]) as proxy,
        Client(node.endpoint, timeout=30) as kv,
    ):
        browser.open(f"{proxy.client_url}/console/?{urlsplit(printed).query}")
        browser.click("Keys", within="nav")
        browser.open(f"{browser.driver.current_url}?key={namespace}k")
        with browser.comes("through the proxy"):
            kv.put(f"{namespace}k", "through the proxy")
        browser.click("Edit")
        browser.type("value", "and back")
        browser.click("Preview changes")
        browser.click("Write")
        browser.see("Saved ", "and back")
        assert browser.complaints() == []


def test_console_tabs_share_one_event_stream(
    browser: Browser, console: Console, node: EmbeddedNode, namespace: str
) -> None:
    """Browsers allow six connections to a server: with a stream for each tab the seventh would wait for ever."""
    url = console(node.endpoint)
    with Client(node.endpoint, timeout=30) as kv:
        for number in range(7):
            browser.driver.switch_to.new_window("tab")
            browser.open(f"{url}/keys?key={namespace}k")
            with browser.comes(f"value {number}"):
                kv.put(f"{namespace}k", f"value {number}")


def test_console_keyboard_focus_follows_navigation(browser: Browser, url: str, store: Client, namespace: str) -> None:
    store.put(f"{namespace}folder/key", "old")
    browser.open(f"{url}/keys?below={namespace}")
    with browser.far_away():
        browser.focus("folder/")
        browser.enter()
        browser.press(Keys.TAB)
        assert browser.focused == "key"
        browser.enter()
        assert browser.focused == "key"
        browser.focus("Edit")
        browser.enter()
        assert browser.focused == "<textarea>"
        browser.type("value", "new")
        browser.press(Keys.TAB)
        browser.enter()
    browser.see("This will change")
    assert browser.focused == "<main>"


def test_console_keeps_keyboard_focus_during_a_live_update(
    browser: Browser, url: str, store: Client, namespace: str
) -> None:
    store.put(f"{namespace}first key", "")
    store.put(f"{namespace}second key", "something")
    browser.open(f"{url}/keys?key={namespace}second%20key")
    browser.focus("second key")
    with browser.goes("first key"):
        store.delete(f"{namespace}first key")
    assert browser.focused == "second key"
    browser.focus("Edit")
    with browser.comes("No value"):
        store.put(f"{namespace}second key", "")
    assert browser.focused == "Edit"


def test_console_undeletes_keys_at_phone_width(
    browser: Browser, console: Console, node: EmbeddedNode, namespace: str
) -> None:
    key = namespace + "long" * 30
    with Client(node.endpoint, timeout=30) as store:
        store.put(key, "precious")
        store.delete(key)
        browser.open(f"{console(node.endpoint)}/keys?below={namespace}", width=PHONE)
        for button in ("Deleted keys", "Restore…", "Restore"):
            browser.click(button)
            assert browser.width <= PHONE
        browser.see("Restored 1 key.")
        assert store.get(key).text == "precious"


def test_console_menu_works_by_keyboard_at_phone_width(browser: Browser, url: str, namespace: str) -> None:
    browser.open(f"{url}/services?in={namespace}", width=PHONE)
    assert not browser.find("//nav").is_displayed()
    browser.focus("Menu", within="header")
    browser.press(Keys.ENTER)
    assert browser.find("//nav").is_displayed()
    browser.focus("Locks and leaders", within="nav")
    browser.enter()
    browser.see("No locks are held")
    assert not browser.find("//nav").is_displayed()
    assert browser.focused == "<main>"
