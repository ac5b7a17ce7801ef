"""An in-process node on a free port, with its data in a temporary directory."""

from __future__ import annotations

import asyncio
import tempfile
import threading
from concurrent.futures import Future
from datetime import timedelta
from types import TracebackType
from urllib.parse import urlsplit

from kvserver.system.runtime import SystemClock
from recipes._runtime.event_loops.resilient_loop import Resilient
from recipes.client.client import Client
from recipes.integrations._outbox.temporary_stores import temporary_store
from recipes.testing.starting import start_in_thread

START_SECONDS_MAX = 60.0
STOP_SECONDS_MAX = 60.0


class _NodeLoop(Resilient, asyncio.SelectorEventLoop):
    """A loop with ``add_reader`` on every platform, whose timers go on while a test freezes time."""


class EmbeddedNode:
    """An in-process server for tests. Use it with ``with`` or ``async with``.

    It runs its own event loop in a thread, so the code under test can block its loop, run several, or have none.

    ::

        async with EmbeddedNode() as node, node.client() as kv:
            await kv.put("k", "v")
    """

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stop: asyncio.Event | None = None
        self._ready: Future[str] = Future()
        self._endpoint: str | None = None

    @property
    def endpoint(self) -> str:
        """The client address, as ``host:port``."""
        if self._endpoint is None:
            raise RuntimeError('the node is not running: use "with EmbeddedNode() as node"')
        return self._endpoint

    def client(self, *, namespace: str | bytes = "", timeout: float | timedelta = 30.0) -> Client:
        """Return a new client, which the caller must close. The default timeout is long to allow for busy test
        machines.
        """
        return Client(self.endpoint, namespace=namespace, timeout=timeout)

    def start(self) -> EmbeddedNode:
        """Start the node and wait until it is ready."""
        self._thread = threading.Thread(target=self._run, name="embedded-node", daemon=True)
        self._thread.start()
        self._endpoint = self._ready.result(START_SECONDS_MAX)
        return self

    def stop(self) -> None:
        """Stop the node and wait until it has shut down."""
        if self._thread is not None and self._loop is not None and self._stop is not None:
            if self._thread.is_alive():
                self._loop.call_soon_threadsafe(self._stop.set)
            self._thread.join(STOP_SECONDS_MAX)
        self._endpoint = None

    def _run(self) -> None:
        try:
            with asyncio.Runner(loop_factory=_NodeLoop) as runner:
                runner.run(self._serve())
        except BaseException as error:
            if not self._ready.done():
                self._ready.set_exception(error)
            else:
                raise

    async def _serve(self) -> None:
        # Imported lazily, so that applications that only use the recipes never load the server.
        from kvserver.config import Config
        from kvserver.server import Server

        self._loop = asyncio.get_running_loop()
        self._stop = asyncio.Event()
        with tempfile.TemporaryDirectory(prefix="kvserver-test-") as directory:
            config = Config(data_dir=directory, listen_client_urls=("http://127.0.0.1:0",))
            # SystemClock uses the real time, because its module was imported before a test could have frozen the time.
            async with Server(config, clock=SystemClock()) as server:
                endpoint = urlsplit(server.client_url).netloc
                with temporary_store(endpoint):
                    self._ready.set_result(endpoint)
                    await self._stop.wait()

    def __enter__(self) -> EmbeddedNode:
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.stop()

    async def __aenter__(self) -> EmbeddedNode:
        return await start_in_thread(self.start, self.stop)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await asyncio.to_thread(self.stop)
