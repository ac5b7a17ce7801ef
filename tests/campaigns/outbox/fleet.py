"""Starts and signals the application's processes, and reads what they report."""

from __future__ import annotations

import asyncio
import itertools
import os
import signal
from collections import Counter
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from typing import NamedTuple

from tests.campaigns.outbox.application import THINK_SECONDS_MAX
from tests.campaigns.outbox.schema import Settings
from tests.campaigns.soak.campaign import Program
from tests.support.databases import async_url
from tests.support.processes import free_port

PACKAGE = "tests.campaigns.outbox"
WEB_WORKERS = 2


class Slot(NamedTuple):
    """The role and the style of a process, as in ``Settings``."""

    role: str
    style: str


SLOTS = [
    *itertools.starmap(Slot, itertools.product(("writer", "relay", "consumer"), ("blocking", "async"))),
    Slot("writer", "Django"),
]
"""The processes with which every campaign starts."""

WEB = Slot("web", "preloaded")
COMPETITOR = Slot("competitor", "blocking")


class Fleet:
    """The processes of one campaign.

    Attributes:
        programs: The latest process in each slot. For :data:`WEB`, that is gunicorn's master.
    """

    def __init__(self, directory: Path, seed: int, planted: str) -> None:
        self.programs: dict[Slot, Program] = {}
        self._directory = directory
        self._seed = seed
        self._planted = planted
        self._starts = itertools.count()
        self._settings: dict[Slot, Settings] = {}
        self._web_port = 0
        (directory / "notes").touch()

    def start(self, slot: Slot, endpoints: str, url: str) -> None:
        """Start the first process of a slot."""
        url = async_url(url) if slot.style == "async" else url
        self._settings[slot] = Settings(*slot, endpoints, url, str(self._directory), "", self._planted)
        self._launch(slot)

    def _launch(self, slot: Slot) -> None:
        number = next(self._starts)
        settings = self._settings[slot]._replace(seed=f"{self._seed}-{number}")
        if slot == WEB:
            self._web_port = free_port()
            module = f"{PACKAGE}.on_gunicorn"
            options = ["--preload", f"--workers={WEB_WORKERS}", f"--bind=127.0.0.1:{self._web_port}", "--timeout=0"]
            options += ["--graceful-timeout=120", "--no-control-socket", f"--config=python:{module}"]
            command = ["gunicorn", *options, f"{module}:WebApplication{tuple(settings)!r}"]
        else:
            command = [f"{PACKAGE}.on_django" if slot.style == "Django" else f"{PACKAGE}.on_sqlalchemy", *settings]
        self.programs[slot] = Program(f"{number}-{slot.role}-{slot.style}", self._directory, *command)

    def slot_of(self, pid: int) -> Slot:
        """Return the slot of a process. One that the campaign has not started itself is a worker of gunicorn."""
        return next((slot for slot, program in self.programs.items() if program.pid == pid), WEB)

    def kill_and_replace(self, pid: int) -> None:
        slot = self.slot_of(pid)
        if slot == WEB:
            # gunicorn's master process forks a replacement worker.
            self.signal(pid, signal.SIGKILL)
        else:
            self.programs[slot].kill()
            self._launch(slot)

    def signal(self, pid: int, what: signal.Signals) -> None:
        """Signal a process that has sprung a trap."""
        # The process may be dead already, because a worker's request and its relay can each trigger a trap at the same
        # time.
        with suppress(ProcessLookupError):
            os.kill(pid, what)

    def kill_all(self) -> None:
        for program in self.programs.values():
            program.kill()

    def dump_stacks(self) -> None:
        """Have the processes write their stacks to their logs. The signal would make gunicorn start a new master."""
        for slot, program in self.programs.items():
            if slot != WEB:
                program.send(signal.SIGUSR2)

    def notes(self) -> Counter[str]:
        """Return how often the processes have reported each occurrence."""
        return Counter((self._directory / "notes").read_text().splitlines())

    def are_ready(self) -> bool:
        notes = self.notes()
        return all(f"ready {program.pid}" in notes for program in self.programs.values())

    async def send_requests(self, rng: Random) -> None:
        """Send one request after another to gunicorn, until cancelled."""
        while True:
            await asyncio.sleep(rng.uniform(0, THINK_SECONDS_MAX))
            reader, writer = await asyncio.open_connection("127.0.0.1", self._web_port)
            # The connection breaks if the worker that handles the request is killed.
            with closing(writer), suppress(ConnectionError):
                writer.write(b"POST / HTTP/1.0\r\n\r\n")
                await reader.read()
