"""The programs that are compared, and how to run one on new servers."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from sqlalchemy import Engine, NullPool, create_engine

from recipes import sync
from recipes.pubsub.keys import TopicKeys
from tests.bench.coordination.servers import NatsProcess
from tests.bench.outbox import on_recipes
from tests.compatibility.released.checkout import ROOT
from tests.support.databases import PostgreSQL
from tests.support.processes import NodeProcess, ServerProcess


@dataclass(frozen=True)
class Entrant:
    """A program that stores messages in kvserver.

    Attributes:
        argument: The first argument of its module.
        code: The directory with the library that it uses. The server is always this tree's.
    """

    name: str
    argument: str
    code: Path = ROOT

    module = "on_recipes"
    server = NodeProcess

    def fill(self, engine: Engine, rows: int) -> None:
        """Create its tables, with a backlog."""
        on_recipes.fill(engine, rows)

    def stored_messages(self, endpoint: str) -> int:
        """Return how many messages its server has."""
        with sync.Client(endpoint) as kv:
            return kv.range(TopicKeys(on_recipes.TOPIC).messages, prefix=True, count_only=True).count


class Peer(Entrant):
    """faststream-outbox, which stores messages in NATS. Its libraries are imported only when it runs."""

    module = "on_faststream"
    server = NatsProcess

    def fill(self, engine: Engine, rows: int) -> None:
        from tests.bench.outbox import on_faststream

        on_faststream.fill(engine, rows, on_recipes.PAYLOAD)

    def stored_messages(self, endpoint: str) -> int:
        from tests.bench.outbox import on_faststream

        return asyncio.run(on_faststream.stored_messages(endpoint))


_BATCHES = {"fetch_batch_size": 1000, "terminal_flush_batch_size": 100, "min_fetch_interval": 0.005}

RELAYS = [Entrant("`Outbox`", "blocking"), Entrant("`AsyncOutbox`", "async")]
DEFAULT_PEER = Peer("faststream-outbox", "{}")
ENTRANTS = [
    *RELAYS,
    Entrant("one thread's `publish` loop", "publish"),
    DEFAULT_PEER,
    Peer("faststream-outbox, tuned, one worker", json.dumps(_BATCHES)),
    Peer("faststream-outbox, tuned, 16 workers", json.dumps(_BATCHES | {"max_workers": 16})),
    Peer("faststream-outbox, tuned, 64 workers", json.dumps(_BATCHES | {"max_workers": 64})),
]


@dataclass(frozen=True)
class Deployment:
    """An entrant's running processes, its server, and its database."""

    processes: list[subprocess.Popen[str]]
    server: ServerProcess
    engine: Engine

    def check(self) -> None:
        """Raise if a process has ended."""
        for process in self.processes:
            if process.poll() is not None:
                raise subprocess.CalledProcessError(process.returncode, process.args)


@contextmanager
def deploy(
    entrant: Entrant, database: PostgreSQL, rows: int, *, processes: int = 1, stdout: Any = subprocess.DEVNULL
) -> Iterator[Deployment]:
    """Run an entrant on a new server, and on a new database with a backlog."""
    with ExitStack() as stack:
        url = database.create_database()
        engine = create_engine(url, poolclass=NullPool)
        stack.callback(database.execute, f"DROP DATABASE {engine.url.database} WITH (FORCE)")
        entrant.fill(engine, rows)
        # Flush the backlog to disk now, so that PostgreSQL does not do so during the measurement.
        database.execute("CHECKPOINT")
        server = stack.enter_context(entrant.server(data_dir=Path(stack.enter_context(TemporaryDirectory()))))
        program = Path(__file__).with_name(f"{entrant.module}.py")
        command = [sys.executable, "-P", str(program), entrant.argument, server.endpoint, url]
        environment = {**os.environ, "PYTHONPATH": str(entrant.code)}
        started = []
        for _ in range(processes):
            started.append(stack.enter_context(subprocess.Popen(command, env=environment, stdout=stdout, text=True)))
            stack.callback(started[-1].kill)
        yield Deployment(started, server, engine)
