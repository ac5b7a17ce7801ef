"""Deploys generation after generation of a service beside two long-lived ones, and samples what each process holds."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import time
import urllib.request
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from unittest import mock

import psutil

from recipes import Client, HotConfig
from recipes.config.keys import HISTORY
from recipes.config.reader import HISTORY_VERSIONS
from recipes.errors import LeaseNotFoundError
from recipes.pubsub.time_buckets import BOOKKEEPING_SECONDS_MIN
from tests.campaigns.ageing.growth import keeps_growing
from tests.campaigns.ageing.services import WORKERS_PER_GENERATION, Handled, check_health, web_instance
from tests.campaigns.ageing.workload import (
    PATIENCE_SECONDS,
    RESIDENT,
    ROOM_SECONDS,
    ROOMS,
    SETTINGS_KEY,
    Round,
    Settings,
    count_series,
)
from tests.kvserver.cluster.secured import SecuredCluster
from tests.support.processes import ServerProcess

ROLES = "tests.campaigns.ageing.roles"

TIMEOUTS = dict.fromkeys(("KVCTL_COMMAND_TIMEOUT", "KVCTL_DIAL_TIMEOUT"), f"{PATIENCE_SECONDS}s")
"""The instances of a generation share one process, so each TLS handshake waits for those of all the others."""

NAMES_PER_INSTANCE = 10
SAMPLES = 20
SETTLE_SECONDS = 20

ROOM_LEASE_SECONDS_MAX = BOOKKEEPING_SECONDS_MIN * 1.25 + ROOM_SECONDS
"""The documented life of an abandoned topic's keys, with room for the time slots of their leases."""

Samples = dict[str, list[int]]
"""Counts in the order of time, by what was counted."""


@asynccontextmanager
async def web_server() -> AsyncIterator[str]:
    """Serve HTTP with keep-alive, respond with the own address, and yield it."""
    connections: dict[asyncio.Task[None], asyncio.StreamWriter] = {}

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections[asyncio.current_task()] = writer
        with suppress(ConnectionError, asyncio.IncompleteReadError):
            while await reader.readuntil(b"\r\n\r\n"):
                writer.write(f"HTTP/1.1 200 OK\r\nContent-Length: {len(address)}\r\n\r\n{address}".encode())

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        try:
            yield address
        finally:
            for writer in connections.values():
                writer.close()
            await asyncio.gather(*connections)


async def instance(started: asyncio.Queue[str], stop: asyncio.Event, handled: Handled, *, has_handlers: bool) -> None:
    """Run a registered instance that reads the settings. Put its address into ``started``, and wait for ``stop``."""
    async with web_server() as address:
        svc, resize = web_instance(address, handled, has_handlers=has_handlers)
        # Close the client too, to simulate the exit of the instance's process.
        async with svc.client, svc:
            if has_handlers:
                await resize.enqueue(address)
                await svc.publish("orders", address)
                # Wait until this order is handled. If the instance stopped earlier, the next generation's orders would
                # trim it from the topic, and it would be lost.
                await handled.wait_for(address)
            started.put_nowait(address)
            await stop.wait()
            check_health(svc)


@contextmanager
def resident(kind: str, user: dict[str, str]) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-m", "tests.campaigns.ageing.resident", kind]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=os.environ | user, text=True
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def play(process: subprocess.Popen[str], current: Round) -> dict[str, int]:
    """Let a long-lived service play a round, and return its counts."""
    print(current.model_dump_json(), file=process.stdin, flush=True)
    response = process.stdout.readline()
    assert response, "a long-lived service has exited"
    return json.loads(response)


def process_counts(pid: int) -> dict[str, int]:
    process = psutil.Process(pid)
    return {"descriptors": process.num_fds(), "threads": process.num_threads()}


def member_series(member: ServerProcess) -> int:
    url = f"{member.client_url}/metrics"
    with urllib.request.urlopen(url, timeout=PATIENCE_SECONDS, context=member.context) as response:
        return count_series(response.read().decode())


async def uncapped_keys(client: Client) -> list[str]:
    """Return the store's keys, without those that are within a documented limit."""
    keys = [pair async for pair in client.scan("")]
    rooms = [pair for pair in keys if f"/{ROOMS}" in pair.key]
    expiring = set()
    for lease in {pair.lease_id for pair in rooms if pair.lease_id}:
        try:
            seconds = await client.lease_ttl(lease)
        except LeaseNotFoundError:
            # The lease has expired since the scan.
            seconds = 0
        if seconds <= ROOM_LEASE_SECONDS_MAX:
            expiring.add(lease)
    capped = {pair.key for pair in rooms if pair.lease_id in expiring}
    capped.update([pair.key for pair in keys if pair.key.startswith(SETTINGS_KEY + HISTORY)][:HISTORY_VERSIONS])
    return [pair.key for pair in keys if pair.key not in capped]


class Campaign:
    """A cluster and its long-lived services.

    Attributes:
        samples: What has been counted.
        keys: The keys that the last sample counted.
    """

    def __init__(
        self, cluster: SecuredCluster, residents: dict[str, subprocess.Popen[str]], generation_size: int, seed: int
    ) -> None:
        self._generation_size = generation_size
        self._cluster = cluster
        self._residents = residents
        self._rng = Random(seed)
        self._level = 0
        self.samples: Samples = defaultdict(list)
        self.keys: list[str] = []

    async def run(self, rounds: int) -> None:
        async with (
            Client.from_env(self._cluster.root_env, timeout=PATIENCE_SECONDS) as client,
            HotConfig(client, SETTINGS_KEY, model=Settings, default=Settings()) as settings,
        ):
            for number in range(1, rounds + 1):
                is_sampled = number * SAMPLES // rounds > (number - 1) * SAMPLES // rounds
                await self._deploy(settings, is_sampled=is_sampled)
                if is_sampled:
                    await self._sample_cluster(client)
            await self._settle(client)

    @property
    def growing(self) -> Samples:
        """The counts that keep growing."""
        return {what: counts for what, counts in self.samples.items() if keeps_growing(counts)}

    async def _settle(self, client: Client) -> None:
        """Repeat the last sample while it suggests a leak. Cleanup that was in flight ends, but a leak stays."""
        deadline = time.monotonic() + SETTLE_SECONDS
        while self.growing and time.monotonic() < deadline:
            for kind in self._residents:
                await self._play(kind, [], is_sampled=True)
            await self._sample_cluster(client)
            for counts in self.samples.values():
                counts[-2:] = [min(counts[-2:])]

    async def _deploy(self, settings: HotConfig[Settings], *, is_sampled: bool) -> None:
        """Start a generation of instances, change the settings once for each, have them called, and stop them."""
        started: asyncio.Queue[str] = asyncio.Queue()
        stop = asyncio.Event()
        handled = Handled()
        async with asyncio.TaskGroup() as generation:
            for number in range(self._generation_size):
                has_handlers = number < WORKERS_PER_GENERATION
                generation.create_task(instance(started, stop, handled, has_handlers=has_handlers))
            for _ in range(self._generation_size):
                self._level += 1
                await settings.update(level=self._level)
            addresses = [await started.get() for _ in range(self._generation_size)]
            await asyncio.gather(*(self._play(kind, addresses, is_sampled=is_sampled) for kind in self._residents))
            stop.set()

    async def _play(self, kind: str, addresses: list[str], *, is_sampled: bool) -> None:
        count = len(addresses) * NAMES_PER_INSTANCE // len(self._residents)
        names = [self._rng.randbytes(8).hex() for _ in range(count)]
        current = Round(addresses=addresses, names=names, level=self._level, is_sampled=is_sampled)
        process = self._residents[kind]
        counts = await asyncio.to_thread(play, process, current)
        if is_sampled:
            self._record(f"the {kind} service", counts | process_counts(process.pid))

    async def _sample_cluster(self, client: Client) -> None:
        for member in self._cluster:
            series = await asyncio.to_thread(member_series, member)
            self._record(f"member {member.name}", {"series": series} | process_counts(member.pid))
        self.keys = await uncapped_keys(client)
        self._record("the store", {"keys": len(self.keys)})

    def _record(self, holder: str, counts: dict[str, int]) -> None:
        for what, count in counts.items():
            self.samples[f"{what} of {holder}"].append(count)


def run(*, generations: int, generation_size: int, members: int, seed: int) -> Campaign:
    """Run a campaign, and return it with its samples."""
    with ExitStack() as running:
        directory = Path(running.enter_context(TemporaryDirectory(prefix="ageing-")))
        cluster = running.enter_context(SecuredCluster(directory, members, args=["--metrics=extensive"]))
        web_user = cluster.add_service("web", f"{ROLES}:web", "--publish=orders")
        resident_user = cluster.add_service(RESIDENT, f"{ROLES}:resident", "--write=locks/")
        # The short-lived instances run in this process, and read their certificate from its environment.
        running.enter_context(mock.patch.dict(os.environ, web_user | TIMEOUTS))
        residents = {kind: running.enter_context(resident(kind, resident_user)) for kind in ("blocking", "async")}
        campaign = Campaign(cluster, residents, generation_size, seed)
        asyncio.run(campaign.run(generations))
    return campaign
