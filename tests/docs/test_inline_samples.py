"""Runs samples that stand within the manual's sentences, where the tests of code blocks do not find them."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator

import pytest

import recipes
from recipes.sync import Service
from recipes.testing import EmbeddedNode
from tests.support.waiting import SECONDS_MAX
from tests.tools.pages import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.only_warnings()]

# A Socket.IO server cannot stop its manager's thread, so the sites run in a process of their own.
SITES = """
import queue
from flask import Flask
from flask_socketio import SocketIO
from werkzeug.test import create_environ
from recipes.integrations.socketio import Manager

def site(manager):
    return SocketIO(Flask(__name__), async_mode="threading", client_manager=manager)

shop, other_shop, admin = site({shop}), site({shop}), site({admin})

# A visitor of the shop has a queue in place of a socket.
packets = queue.SimpleQueue()
engine = shop.server.eio
engine.send_packet = lambda _, packet: packets.put(packet.data)
engine.handlers["connect"]("visitor", create_environ())
engine.handlers["message"]("visitor", "0")
packets.get()

admin.emit("for staff")
other_shop.emit("for another process", {local})
shop.emit("reply", {local})
other_shop.emit("sale")
print(packets.get(), packets.get())
"""


@pytest.fixture(autouse=True)
def _store(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with EmbeddedNode() as node:
        monkeypatch.setenv("KVCTL_ENDPOINTS", node.endpoint)
        monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "60s")
        yield


def sample(page: str, start: str) -> str:
    """Return a page's only inline code with this beginning."""
    (code,) = re.findall(rf"`({re.escape(start)}[^`]*)`", (ROOT / "docs" / page).read_text())
    return code


@pytest.mark.parametrize("end", [Service.drain, Service.stop])
def test_loop_on_health_ends_even_if_the_whole_shutdown_happens_between_two_checks(end) -> None:
    with Service("feeds") as svc:
        names = {"svc": svc}
        exec(f"def poll():\n  {sample('reference/client.md', 'while ')}:\n    yield 'polled'", names)
        loop = names["poll"]()
        assert next(loop) == "polled"
        end(svc)
        assert next(loop, "ended") == "ended"


@pytest.mark.processes
@pytest.mark.asyncio
async def test_rate_limiter_declared_as_a_resource_works_until_the_service_stops() -> None:
    svc = recipes.Service("mailer")
    names = {"svc": svc, "RateLimiter": recipes.RateLimiter}
    exec(sample("reference/primitives.md", "limiter = svc.resource("), names)
    async with svc:
        await names["limiter"].acquire(timeout=SECONDS_MAX)
    with pytest.raises(RuntimeError, match=r"RateLimiter.* is closed"):
        await names["limiter"].acquire(timeout=SECONDS_MAX)


def test_socketio_event_stays_within_its_channel_and_with_ignore_queue_within_its_process() -> None:
    page = "how-to/channels-and-socketio.md"
    shop = sample(page, "Manager(channel=")
    program = SITES.format(shop=shop, admin=shop.replace("shop", "admin"), local=sample(page, "ignore_queue="))
    output = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=SECONDS_MAX)
    assert output == '2["reply"] 2["sale"]\n'
