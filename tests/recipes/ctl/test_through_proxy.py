"""Commands that wait, behind a proxy on a Unix socket that resets idle streams."""

from __future__ import annotations

import asyncio
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, closing, suppress

import pytest
import pytest_asyncio

from recipes import Client
from tests.support.processes import NodeProcess

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.processes]

SECONDS = 60
HEADERS, RST_STREAM, END_STREAM = 1, 3, 1
NO_ERROR, INTERNAL_ERROR, CANCEL = 0, 2, 8


class Proxy:
    """Passes frames on, and knows the streams that the server has begun to answer."""

    def __init__(self, port: int, stack: AsyncExitStack) -> None:
        self.path = f"{stack.enter_context(tempfile.TemporaryDirectory())}/socket"
        self._port = port
        self._stack = stack
        self._open: set[tuple[asyncio.StreamWriter, bytes]] = set()

    async def relay(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        answers, server = await asyncio.open_connection("127.0.0.1", self._port)

        async def upstream() -> None:
            with closing(server), suppress(ConnectionError):
                while data := await requests.read(1 << 16):
                    server.write(data)

        sending = asyncio.create_task(upstream())
        with closing(client), suppress(asyncio.IncompleteReadError, ConnectionError):
            while head := await answers.readexactly(9):
                client.write(head + await answers.readexactly(int.from_bytes(head[:3])))
                if head[3] == HEADERS:
                    (self._open.discard if head[4] & END_STREAM else self._open.add)((client, head[5:]))
        await sending

    async def await_stream(self) -> None:
        while not self._open:  # noqa: ASYNC110
            await asyncio.sleep(0.005)

    def reset_streams(self, code: int) -> None:
        while self._open:
            client, stream_id = self._open.pop()
            client.write(bytes([0, 0, 4, RST_STREAM, 0]) + stream_id + code.to_bytes(4))

    async def kvctl(self, *words: str) -> asyncio.StreamReader:
        command = [sys.executable, "-m", "recipes.ctl", f"--endpoints=unix://{self.path}", *words]
        process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
        self._stack.push_async_callback(process.communicate)
        self._stack.callback(process.kill)
        assert process.stdout is not None
        return process.stdout


@pytest.fixture(scope="module")
def node() -> Iterator[NodeProcess]:
    with NodeProcess() as process:
        yield process


@pytest_asyncio.fixture
async def proxy(node: NodeProcess) -> AsyncIterator[Proxy]:
    async with AsyncExitStack() as stack:
        proxy = Proxy(node.port, stack)
        relays = await stack.enter_async_context(asyncio.TaskGroup())
        server = await asyncio.start_unix_server(lambda *ends: relays.create_task(proxy.relay(*ends)), proxy.path)
        stack.callback(server.close)
        yield proxy


@pytest.mark.parametrize("words", [("watch", "--prefix"), ("lock",)])
async def test_waiting_kvctl_command_survives_stream_resets_by_a_proxy(
    node: NodeProcess, proxy: Proxy, words: tuple[str, ...]
) -> None:
    name = words[0]
    async with Client(node.endpoint, timeout=SECONDS) as kv, asyncio.timeout(SECONDS):
        await kv.put(f"{name}/first", "")
        said = await proxy.kvctl(*words, name)
        for code in (NO_ERROR, INTERNAL_ERROR, CANCEL):
            await proxy.await_stream()
            proxy.reset_streams(code)
        await kv.delete(f"{name}/first")
        await said.readuntil(f"{name}/".encode())


async def test_elect_listener_resumes_after_compaction(node: NodeProcess, proxy: Proxy) -> None:
    async with Client(node.endpoint, timeout=SECONDS) as kv, asyncio.timeout(SECONDS):
        # An election ignores keys without a lease, so the leader's key needs one.
        lease = await kv.grant_lease(600)
        await kv.put("boss/1", "old", lease=lease)
        said = await proxy.kvctl("elect", "boss", "--listen")
        await proxy.await_stream()
        await kv.put("other", "")
        await kv.compact((await kv.put("other", "")).revision)
        proxy.reset_streams(INTERNAL_ERROR)
        await proxy.await_stream()
        await kv.put("boss/1", "new", lease=lease)
        assert await said.readuntil(b"new") == b"boss/1\nold\nboss/1\nnew"
