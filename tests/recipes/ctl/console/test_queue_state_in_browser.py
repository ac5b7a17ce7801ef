"""From the overview to a queue without a worker, and pausing two real workers, in a real browser."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from recipes.sync import Client, Queue
from tests.recipes.ctl.console.browser import PHONE, Browser
from tests.recipes.ctl.console.browser_fixtures import _shared_browser, browser, console, url  # noqa: F401
from tests.recipes.ctl.inventory.commands import kvctl
from tests.support.waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.release]

WORKER = """
import sys
from recipes.sync import Service

svc = Service("shop", endpoints=sys.argv[1], namespace=sys.argv[2], ttl=600)

@svc.task
def mail() -> None: ...

svc.serve()
"""


@contextmanager
def worker(endpoint: str, namespace: str) -> Iterator[None]:
    with subprocess.Popen([sys.executable, "-c", WORKER, endpoint, namespace]) as process:
        try:
            yield
        finally:
            process.kill()


def test_console_flags_a_queue_without_a_worker_and_pauses_and_resumes_it(
    browser: Browser,  # noqa: F811
    url: str,  # noqa: F811
    endpoint: str,
    namespace: str,
) -> None:
    with Client(endpoint, namespace=namespace, timeout=60) as kv:
        queue = Queue(kv, "shop.mail")

        def wait_for(ready: int, waiting: int) -> None:
            until(lambda: (queue.stats().ready, queue.stats().waiting) == (ready, waiting), lambda: str(queue.stats()))

        queue.put({})
        browser.open(f"{url}/?in={namespace}")
        browser.see(f"Queue shop.mail of {namespace} has no worker")
        browser.click("View", within="li[contains(., 'no worker')]")
        browser.see("No worker", "1 queued")
        browser.click("Pause")
        browser.see("Paused since")

        with worker(endpoint, namespace), worker(endpoint, namespace):
            wait_for(ready=1, waiting=2)
            browser.open(f"{url}/?in={namespace}", width=PHONE)
            browser.see("is paused")
            browser.click("View", within="li[contains(., 'is paused')]")
            assert browser.width <= PHONE
            browser.click("Queues")
            browser.see("Paused for")
            assert browser.width <= PHONE
            browser.click("shop.mail")
            browser.click("Resume")
            wait_for(ready=0, waiting=2)

            with browser.comes("Paused since"):
                assert kvctl(endpoint, "queue", "pause", "shop.mail", KVCTL_NAMESPACE=namespace)[1] == ""
            queue.put({})
            with browser.goes("Paused since"):
                assert (queue.stats().ready, queue.stats().claimed) == (1, 0)
                kvctl(endpoint, "queue", "resume", "shop.mail", KVCTL_NAMESPACE=namespace)
            wait_for(ready=0, waiting=2)
    assert browser.complaints() == []


def test_queue_list_names_each_cause_and_runs_waiting_retries(
    browser: Browser,  # noqa: F811
    url: str,  # noqa: F811
    endpoint: str,
    namespace: str,
) -> None:
    with Client(endpoint, namespace=namespace, timeout=60) as kv:
        hooks, exports, paused = Queue(kv, "hooks"), Queue(kv, "exports"), Queue(kv, "paused")
        Queue(kv, "orphans").put("a")
        paused.pause()
        hooks.put("a")
        running = exports.put("running")
        with hooks.consumer(ttl=600) as sender, exports.consumer(ttl=600) as exporter:
            sender.claim().nack("<b>no answer</b>", delay=3600)
            exporter.claim()
            kv.put("queues/exports/delayed/00000000000001/100/overdue", "queued")

            browser.open(f"{url}/queues?in={namespace}")
            browser.see("No worker", "Paused", "Failing", "<b>no answer</b>", "All slots busy", running)
            browser.click("Find a job, or see what is running")
            browser.see("The running jobs of all queues", running)
            browser.open(f"{url}/?in={namespace}")
            browser.see("has no worker", "is paused", "is failing")
            browser.click("View", within="li[contains(., 'is failing')]")
            browser.click("Run retries now")
            browser.see("1 retry is due now")
            assert sender.claim(timeout=60).tries == 2
    assert browser.complaints() == []
