"""Runs the depositors of one form on one database, freezes and wakes them, and compares the balance with the ledger."""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from typing import NamedTuple

from sqlalchemy import Engine, NullPool, create_engine, func, insert, select

from recipes import sync
from recipes.testing import EmbeddedNode
from tests.campaigns.deposits.depositor import LOCK, TTL, Account, Base, Entry

FORMS = ("session", "async_session", "leader", "django", "atomic_request")

STEPS = ("read", "written", "locked")
"""Where a depositor can stop itself. The step ``checked`` is between the library's last check and the commit."""

FREEZE_SECONDS = TTL + 1.5
"""Long enough for the lease to expire, and for the next holder to make a deposit."""

STALL_SECONDS_MAX = 120.0


class Outcome(NamedTuple):
    """The result of one run. ``losses`` counts the deposits that raised ``SessionLostError``, and were repeated."""

    committed: int
    balance: int
    freezes: int
    losses: int


class Run(NamedTuple):
    """The options of one run.

    Attributes:
        freezes: How often a holder stops itself.
        freezes_everywhere: Whether it also does so just before the commit, and is stopped at random instants half as
            often. Only a fence withstands that.
    """

    form: str
    is_fenced: bool
    freezes_everywhere: bool
    deposits: int
    freezes: int
    seed: int
    processes: int = 4

    def on(self, url: str) -> Outcome:
        """Run on an empty database."""
        engine = create_engine(url, poolclass=NullPool)
        Base.metadata.create_all(engine)
        with engine.begin() as db:
            db.execute(insert(Account).values(id=1, balance=0))
        rng = random.Random(f"{self.seed} {self.form} {self.is_fenced}")
        with EmbeddedNode() as node, sync.Client(node.endpoint, timeout=60) as kv, ExitStack() as stack:
            depositors = []
            for freezes in self._plan(rng):
                arguments = {"endpoint": node.endpoint, "url": url, "is_fenced": self.is_fenced, "freezes": freezes}
                order = json.dumps([self.form, self.deposits // self.processes, arguments])
                command = [sys.executable, "-m", "tests.campaigns.deposits.depositor", order]
                depositors.append(stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True)))
                stack.callback(depositors[-1].kill)
            freezes_seen = self._supervise(depositors, engine, sync.Lock(kv, LOCK), rng)
            losses = sum(one.communicate()[0].count("lost") for one in depositors)
            assert [one.returncode for one in depositors] == [0] * self.processes, "a depositor has failed"
        with engine.connect() as db:
            return Outcome(_committed(engine), db.scalar(select(Account.balance)) or 0, freezes_seen, losses)

    def _plan(self, rng: random.Random) -> list[dict[str, str]]:
        """Return each depositor's freezes. The steps are used in rotation, so a few freezes cover every step."""
        steps = ("checked", *STEPS) if self.freezes_everywhere else STEPS
        plans: list[dict[str, str]] = [{} for _ in range(self.processes)]
        numbers = rng.sample(range(self.deposits // self.processes * 3 // 4), self.freezes)
        for turn, number in enumerate(numbers):
            rng.choice(plans)[str(number)] = steps[turn % len(steps)]
        return plans

    def _supervise(
        self, depositors: list[subprocess.Popen[str]], engine: Engine, lock: sync.Lock, rng: random.Random
    ) -> int:
        """Wake each frozen depositor after its lease has expired, until all have ended. Count the freezes."""
        from_outside = sorted(rng.sample(range(1, self.deposits), self.freezes // 2 * self.freezes_everywhere))
        wake_at: dict[subprocess.Popen[str], float] = {}
        freezes = committed = 0
        progressed_at = time.monotonic()
        while running := [one for one in depositors if one.poll() is None]:
            for one in running:
                if _has_stopped(one):
                    freezes += 1
                    wake_at[one] = time.monotonic() + FREEZE_SECONDS
                if time.monotonic() >= wake_at.get(one, float("inf")):
                    del wake_at[one]
                    one.send_signal(signal.SIGCONT)
            if (count := _committed(engine)) > committed:
                committed, progressed_at = count, time.monotonic()
            assert time.monotonic() - progressed_at < STALL_SECONDS_MAX, "the deposits have stopped"
            if from_outside and committed >= from_outside[0] and not wake_at and (holder := lock.holder()):
                for one in running:
                    if holder.text.endswith(f":{one.pid}"):
                        del from_outside[0]
                        one.send_signal(signal.SIGSTOP)
            time.sleep(0.2)
        return freezes


def _has_stopped(process: subprocess.Popen[str]) -> bool:
    """Return True once each time that the process stops. ``Popen`` can still collect its exit status."""
    try:
        return os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOHANG) is not None
    except ChildProcessError:
        # Linux reports this for a child that has exited.
        return False


def _committed(engine: Engine) -> int:
    with engine.connect() as db:
        return db.scalar(select(func.count(Entry.id))) or 0
