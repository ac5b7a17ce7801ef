"""Runs the cluster and the workers, and restores the cluster again and again."""

from __future__ import annotations

import json
import os
import random
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from sqlalchemy import NullPool, create_engine, select

from recipes.sync import Queue
from tests.campaigns.restore import application
from tests.campaigns.restore.application import DATABASE_FILE, WORKER_VARIABLE, WORKERS
from tests.campaigns.restore.history import Fact, missing_effects, violations
from tests.kvserver.cluster.machines import kvserver
from tests.kvserver.cluster.secured import SecuredCluster
from tests.support.waiting import until

ROOT = Path(__file__).resolve().parents[3]

RESUME_SECONDS = 90.0
"""How long the workers get to resume. They need about their ttl of 10 seconds, unless the machine is busy."""


class Outcome(NamedTuple):
    """The result of a campaign.

    Attributes:
        resent: How many events and jobs the relays have sent again.
        violations: A line for each broken guarantee.
    """

    orders: int
    resent: int
    violations: list[str]


class Campaign:
    """One run. Its data and logs are in ``directory``."""

    def __init__(self, directory: Path, seed: int) -> None:
        self._directory = directory
        self._rng = random.Random(seed)
        self._cluster = SecuredCluster(directory)
        self._engine = create_engine(f"sqlite:///{directory / DATABASE_FILE}?timeout=60", poolclass=NullPool)
        self._workers: list[subprocess.Popen[bytes]] = []
        self._backups: list[Path] = []

    def run(self, restores: int) -> Outcome:
        """Restore the cluster ``restores`` times and check the history. A stuck worker raises ``AssertionError``."""
        with self._engine.connect() as connection:
            connection.exec_driver_sql("PRAGMA journal_mode=WAL")
        application.metadata.create_all(self._engine)
        with self._cluster, ExitStack() as stack:
            self._start_workers(stack)
            self._wait_until_resumed(0, after=0)
            for number in range(1, restores + 1):
                self._back_up()
                self._wait_for_new_effect()
                after = self._restore(self._rng.choice(self._backups))
                self._wait_until_resumed(number, after)
            facts = self._drain()
        logs = "".join((self._directory / f"{worker}.log").read_text() for worker in WORKERS)
        resent = sum(map(int, re.findall(r"so (\d+) messages and jobs that it lacks", logs)))
        return Outcome(sum(fact.kind == "order" for fact in facts), resent, violations(facts))

    def _start_workers(self, stack: ExitStack) -> None:
        target = f"{application.__name__}:svc"
        variables = self._cluster.add_service("shop", target, "--publish", "orders", "--write", "locks/")
        kvserver("cert", "save", self._directory / "authorities", "--data-dir", self._cluster["m1"].data_dir)
        for worker in WORKERS:
            log = stack.enter_context(open(self._directory / f"{worker}.log", "wb"))  # noqa: SIM115
            process = subprocess.Popen(
                [sys.executable, "-m", application.__name__],
                cwd=self._directory,
                env=os.environ | variables | {"PYTHONPATH": str(ROOT), WORKER_VARIABLE: worker},
                stdin=subprocess.PIPE,
                stderr=log,
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            self._workers.append(process)

    def _back_up(self) -> None:
        backup = self._directory / f"backup-{len(self._backups)}.db"
        with self._cluster.root() as root:
            root.maintenance.save_snapshot(backup)
        self._backups.append(backup)

    def _wait_for_new_effect(self) -> None:
        """Wait until a new order has been relayed, so that even the newest backup lacks something."""
        earlier = {fact._replace(kind="shipment") for fact in self._facts() if fact.kind == "order"}
        until(lambda: {fact for fact in self._facts() if fact.kind == "shipment"} - earlier, "no new order is shipped")

    def _restore(self, backup: Path) -> int:
        """Lose every member's disk, and restore a backup. Return the number of facts from before the new start."""
        for member in self._cluster:
            member.wipe()
        for member in self._cluster:
            kvserver("restore", backup, "--authorities", self._directory / "authorities", "--data-dir", member.data_dir)
        count = len(self._facts())
        self._cluster.start()
        return count

    def _wait_until_resumed(self, number: int, after: int) -> None:
        """Wait until every worker works again, and the orders so far have taken effect."""
        with self._cluster.root() as root:
            for worker in WORKERS:
                Queue(root, f"ping-{worker}").put(json.dumps({"number": number}))
        expected = missing_effects(self._facts()) | {Fact("ping", worker, number) for worker in WORKERS}
        rights = {("term", "planner"), *(("lock", worker) for worker in WORKERS)}

        def missing() -> list[object]:
            facts = self._facts()
            return [*(rights - {fact[:2] for fact in facts[after:]}), *sorted(expected - set(facts))]

        until(lambda: not missing(), lambda: f"stuck after restore {number}: {missing()[:10]}", RESUME_SECONDS)

    def _drain(self) -> list[Fact]:
        """End the orders, and return the facts once they have all taken effect."""
        for process in self._workers:
            assert process.stdin is not None
            process.stdin.write(b"\n")
            process.stdin.flush()
        until(lambda: {Fact("closed", worker) for worker in WORKERS} <= set(self._facts()), "orders still arrive")
        until(lambda: not missing_effects(self._facts()), lambda: str(violations(self._facts())[:10]), RESUME_SECONDS)
        return self._facts()

    def _facts(self) -> list[Fact]:
        columns = application.facts.c
        query = select(columns.kind, columns.subject, columns.number).order_by(columns.id)
        with self._engine.connect() as connection:
            return list(map(Fact._make, connection.execute(query)))
