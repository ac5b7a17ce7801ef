"""The four measurements. Each observes the entrant's processes from outside."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random
from statistics import median, quantiles

from sqlalchemy import NullPool, create_engine, text

from recipes import sync
from recipes.integrations._outbox.keys import OUTBOXES
from tests.bench.load import LoadError, cpu_seconds
from tests.bench.memory import resident_bytes
from tests.bench.outbox.entrants import RELAYS, Deployment, Entrant, deploy
from tests.bench.outbox.on_recipes import TIMED_TOPIC, create_outbox
from tests.support.databases import PostgreSQL
from tests.support.waiting import until

BACKLOG_ROWS = 100_000
WARM_UP_SECONDS = 1.0

TIMED_COMMITS = 50
PAUSE_SECONDS = (0.25, 0.45)
"""Between two timed commits. The relay has backed off by then, so only a wake-up is fast enough."""

IDLE_PROCESSES = 2
SETTLE_SECONDS = 15.0
"""After their start, the relay's polls slow down, and each process measures the backlog once."""

PARTS = 10
"""The large backlog is reported in this many parts."""


def _database_cpu_seconds(database: PostgreSQL) -> float:
    """Return the CPU time of PostgreSQL's running processes."""
    total = 0.0
    for child in Path(f"/proc/{database.pid}/task/{database.pid}/children").read_text().split():
        # A PostgreSQL backend process can exit at any time, when its connection closes.
        with suppress(FileNotFoundError, ProcessLookupError):
            total += cpu_seconds(int(child))
    return total


def _clocks(deployment: Deployment, database: PostgreSQL) -> list[float]:
    """Return the time, and the CPU time of the program, its server and the database."""
    deployment.check()
    pids = (deployment.processes[0].pid, deployment.server.pid)
    return [time.monotonic(), *map(cpu_seconds, pids), _database_cpu_seconds(database)]


def drain(entrant: Entrant, database: PostgreSQL, seconds: float, rows: int = BACKLOG_ROWS) -> list[float]:
    """Return the messages stored per second, and the cores that the program, its server and the database use."""
    with deploy(entrant, database, rows) as deployment:

        def sample() -> list[float]:
            return [entrant.stored_messages(deployment.server.endpoint), *_clocks(deployment, database)]

        until(lambda: sample()[0], f"{entrant.name} stores nothing")
        time.sleep(WARM_UP_SECONDS)
        first = sample()
        time.sleep(seconds)
        last = sample()
    if last[0] >= rows:
        raise LoadError(f"{entrant.name} has drained its backlog before the end of the run: lower --seconds")
    messages, elapsed, *used = (after - before for before, after in zip(first, last, strict=True))
    return [amount / elapsed for amount in (messages, *used)]


def latency(relay: Entrant, database: PostgreSQL) -> list[float]:
    """Return the median and the 90th percentile of the seconds from a commit in this process to the handler."""
    rng = Random(0)
    with deploy(relay, database, 0, stdout=subprocess.PIPE) as deployment:
        engine = create_engine(deployment.engine.url)
        service = sync.Service("bench", endpoints=deployment.server.endpoint, workers=False)
        outbox = create_outbox(service, engine)

        def time_one() -> float:
            time.sleep(rng.uniform(*PAUSE_SECONDS))
            with engine.connect() as connection:
                outbox.publish(connection, TIMED_TOPIC, "now", key=1)
                began = time.monotonic()
                connection.commit()
            return float(deployment.processes[0].stdout.readline()) - began

        with service:
            # Discard the first measurement, because it includes the relay's startup.
            time_one()
            times = [time_one() for _ in range(TIMED_COMMITS)]
        engine.dispose()
    return [median(times), quantiles(times, n=10)[-1]]


def idle_queries(entrants: Sequence[Entrant], seconds: float) -> dict[str, float]:
    """Return the statements per second with an empty table, by entrant. They include BEGIN, COMMIT and ROLLBACK."""
    # Use a separate PostgreSQL server, because counting statements slows it down.
    with PostgreSQL() as database, ExitStack() as stack:
        database.execute("ALTER SYSTEM SET shared_preload_libraries = 'pg_stat_statements'")
        database.kill()
        database.start()
        database.execute("CREATE EXTENSION pg_stat_statements")
        deployments = {
            entrant: stack.enter_context(deploy(entrant, database, 1, processes=IDLE_PROCESSES)) for entrant in entrants
        }
        for entrant, deployment in deployments.items():
            until(lambda: entrant.stored_messages(deployment.server.endpoint))  # noqa: B023
        time.sleep(SETTLE_SECONDS)
        database.execute("SELECT pg_stat_statements_reset()")
        time.sleep(seconds)
        query = "SELECT datname, sum(calls) FROM pg_stat_statements JOIN pg_database ON dbid = oid GROUP BY datname"
        with create_engine(database.url(), poolclass=NullPool).connect() as connection:
            calls = dict(connection.execute(text(query)).all())
        for deployment in deployments.values():
            deployment.check()
        return {entrant.name: float(calls[one.engine.url.database]) / seconds for entrant, one in deployments.items()}


def large_backlog(database: PostgreSQL, rows: int) -> Iterator[list[float]]:
    """Drain a backlog completely.

    Yields:
        For each part: the rows that waited at its start, the relay's highest resident bytes, and per row the time and
        the CPU time of the relay, the store and the database.
    """
    with deploy(RELAYS[0], database, rows) as deployment, sync.Client(deployment.server.endpoint, timeout=60) as kv:

        def relayed() -> int:
            records = [item.value for item in kv.scan(OUTBOXES) if item.key.endswith("/stored")]
            return json.loads(records[0])[-1][0] - 1 if records else 0

        until(relayed, "the relay stores nothing")
        for part in range(PARTS):
            first = [relayed(), *_clocks(deployment, database)]
            resident = 0
            while relayed() < rows * (part + 1) // PARTS:
                deployment.check()
                resident = max(resident, resident_bytes(deployment.processes[0].pid))
                time.sleep(0.1)
            last = [relayed(), *_clocks(deployment, database)]
            moved, *times = (after - before for before, after in zip(first, last, strict=True))
            yield [rows - rows * part // PARTS, resident, *(seconds / moved for seconds in times)]
