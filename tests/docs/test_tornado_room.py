"""The guide's Tornado room, also in a real browser, on three members with TLS and a role from ``grant-service``."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from tornado.web import Application
from tornado.websocket import websocket_connect

import recipes
from recipes.errors import ClientError, is_outage
from recipes.integrations.tornado import ServiceWebSocket
from recipes.sync import Client, Topic
from recipes.testing import EmbeddedNode
from tests.docs import tornado_room
from tests.kvserver.cluster.secured import SecuredCluster
from tests.recipes.ctl.console.browser import start
from tests.recipes.integrations.tornado_server import serving
from tests.support.processes import free_port
from tests.support.waiting import SECONDS_MAX, until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

MESSAGES_PER_STEP = 12
"""Few enough for the room to retain all messages of the test."""


@contextmanager
def application(directory: Path, environment: dict[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    with (directory / "chat.log").open("a") as log:
        process = subprocess.Popen([sys.executable, "chat.py"], cwd=directory, env=environment, stderr=log)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def publish(root: Client, text: str) -> None:
    """Publish until the cluster acknowledges the message. Its id keeps a retry from storing it twice."""

    def is_acknowledged() -> bool:
        try:
            Topic(root, "room.lobby").publish({"text": text}, id=text)
        except ClientError as error:
            if not is_outage(error):
                raise
            return False
        return True

    until(is_acknowledged)


@pytest.fixture
def node() -> Iterator[EmbeddedNode]:
    with EmbeddedNode() as started:
        yield started


@pytest.mark.asyncio
async def test_browser_that_left_inside_the_first_batch_is_reset_after_a_trim(node: EmbeddedNode) -> None:
    svc = recipes.Service("chat", endpoints=node.endpoint)
    names = {"svc": svc, "Topic": recipes.Topic, "Application": Application, "ServiceWebSocket": ServiceWebSocket}
    exec(tornado_room.room(), names)

    async with svc, serving([(r"/(\w+)", names["Room"])]) as address:

        async def first_event(after: object) -> dict[str, object]:
            browser = await websocket_connect(f"ws://{address}/lobby?after={after}")
            event = json.loads(await browser.read_message())
            browser.close()
            while await browser.read_message() is not None:
                pass
            return event

        topic = recipes.Topic(svc.client, "room.lobby")
        await topic.publish_many([{"text": "seen"}, {"text": "missed"}])
        seen = await first_event(0)
        assert seen["text"] == "seen"
        await topic.publish({"text": "retained"})
        await topic.trim(keep=1)
        assert await first_event(seen["offset"]) == {"offset": 0, "reset": True}


@pytest.mark.asyncio
@pytest.mark.parametrize("is_trimmed", [False, True])
async def test_sale_right_after_the_snapshot_is_delivered_or_closes_the_socket(
    node: EmbeddedNode, is_trimmed: bool
) -> None:
    svc = recipes.Service("shop", endpoints=node.endpoint)
    names = {"svc": svc, "Topic": recipes.Topic, "ServiceWebSocket": ServiceWebSocket}
    exec(tornado_room.stock(), names)

    async def sell(left: int) -> None:
        event = await svc.prepare_publish("sales", {"left": left})
        await svc.client.txn(then=[recipes.Put("stock/pen", str(left)), event])

    class Interleaved(names["Stock"]):
        """Sells twice between the snapshot and the subscription."""

        async def listen(self, *args, **kwargs) -> None:
            await sell(8)
            await sell(7)
            if is_trimmed:
                await recipes.Topic(svc.client, "sales").trim(keep=1)
            await super().listen(*args, **kwargs)

    async with svc, serving([("/", Interleaved)]) as address:
        await sell(9)
        browser = await websocket_connect(f"ws://{address}/")
        assert json.loads(await browser.read_message()) == {"snapshot": {"stock/pen": "9"}}
        if not is_trimmed:
            assert [json.loads(await browser.read_message()) for _ in range(2)] == [{"left": 8}, {"left": 7}]
            browser.close()
        assert await browser.read_message() is None
        browser.close()


def test_browser_gets_every_acknowledged_message_once_across_restarts_and_lost_members(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = free_port()
    (tmp_path / "chat.py").write_text(tornado_room.program(port))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    acknowledged: list[str] = []

    with SecuredCluster(tmp_path) as cluster, cluster.root() as root, start() as browser, ExitStack() as stack:
        environment = os.environ | cluster.add_service("chat", "chat:svc")
        driver = browser.driver

        def shown() -> list[str]:
            return driver.execute_script("return document.body.innerText").split()

        @contextmanager
        def publishing() -> Iterator[None]:
            """Publish before, during and after the block."""
            has_begun = threading.Event()

            def publish_some() -> None:
                for _ in range(MESSAGES_PER_STEP // 2):
                    publish(root, text := f"m{len(acknowledged)}")
                    acknowledged.append(text)
                    has_begun.set()

            with ThreadPoolExecutor(1) as pool:
                concurrent = pool.submit(publish_some)
                assert has_begun.wait(SECONDS_MAX)
                yield
                concurrent.result()
            publish_some()

        def expect_all() -> None:
            until(lambda: acknowledged[-1] in shown(), lambda: (tmp_path / "chat.log").read_text())
            assert shown() == ["Chat", *acknowledged]

        process = stack.enter_context(application(tmp_path, environment))
        until(lambda: root.range("services/chat/", prefix=True), lambda: (tmp_path / "chat.log").read_text())
        driver.get(f"http://127.0.0.1:{port}/")
        with publishing():
            driver.execute_cdp_cmd("Runtime.evaluate", {"expression": tornado_room.script()})
        expect_all()

        for stop in (subprocess.Popen.terminate, subprocess.Popen.kill):
            with publishing():
                stop(process)
                process.wait(SECONDS_MAX)
            process = stack.enter_context(application(tmp_path, environment))
            expect_all()

        # Killing each member in turn covers both the leader and the member that serves the application's watch.
        for member in cluster:
            with publishing():
                member.kill()
            expect_all()
            member.start()

        driver.execute_script("socket.send('hi')")
        acknowledged.append("hi")
        expect_all()

    log = (tmp_path / "chat.log").read_text()
    assert "denied" not in log
    assert "Traceback" not in log
