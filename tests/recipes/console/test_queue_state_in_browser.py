"""From the overview to a queue without a worker, and pausing two real workers, in a real browser."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from recipes.sync import Client, Queue
from tests.recipes.console.browser import PHONE, Browser
from tests.recipes.console.test_browser import _shared_browser, browser, console, url  # noqa: F401
from tests.recipes.inventory.test_commands import kvctl
from tests.support.waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.slow]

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
        browser.see("No worker", "1 ready")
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
