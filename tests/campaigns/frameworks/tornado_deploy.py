"""A rolling deploy of forked Tornado servers under traffic. Every request is a POST, so no retry can hide a cut."""

from __future__ import annotations

import asyncio
import subprocess
from collections import Counter
from itertools import count

from recipes import Discovery, Service
from recipes.integrations.tornado import ServiceHTTPClient
from tests.campaigns.frameworks.harness import APPS, Harness
from tests.support.processes import free_port
from tests.support.waiting import SECONDS_MAX, eventually

SERVERS = 2
PROCESSES = 2
DRAIN_DELAY_SECONDS = 2
"""Less than a long request takes, so the port closes while such requests are in flight."""

REQUEST_SECONDS = [0.05] * 6 + [5.0] * 10
"""One caller for each entry, whose requests take this long."""

STAGGER_SECONDS = 0.5
"""The callers begin one after another, so that the long requests do not all end together."""


def rolling_deploy(harness: Harness) -> str:
    """Replace each server on its port. No request fails or arrives twice, and each old server exits with 0."""
    harness.node.start()
    deploy = _Deploy(harness)
    asyncio.run(deploy.run())
    assert not deploy.failures, f"{len(deploy.failures)} requests failed: {deploy.failures[:3]}"
    arrivals = Counter(entry.value for entry in harness.entries("request"))
    assert set(arrivals.values()) == {1}, "a request arrived twice"
    assert [harness.log_of(program) for program in harness.programs] == [""] * 2 * SERVERS, "a server has logged"
    long = sum(number for (seconds, _), number in deploy.served.items() if seconds > DRAIN_DELAY_SECONDS)
    return f"{SERVERS} x {PROCESSES} processes replaced; 0 of {len(arrivals)} POSTs failed, of which {long} took 5 s"


class _Deploy:
    def __init__(self, harness: Harness) -> None:
        self._harness = harness
        self._svc = Service("caller", endpoints=harness.node.endpoint)
        self._shops: Discovery = self._svc.discover("shop")
        self._http = ServiceHTTPClient(self._svc, services=[self._shops], defaults={"request_timeout": SECONDS_MAX})
        self._ids = count()
        self._is_over = False
        # The keys are the duration of a request and the release that served it.
        self.served: Counter[tuple[float, str]] = Counter()
        self.failures: list[str] = []

    async def run(self) -> None:
        async with self._svc, asyncio.TaskGroup() as callers:
            old = {port: await self._start(port, "old") for port in [free_port() for _ in range(SERVERS)]}
            for number, seconds in enumerate(REQUEST_SECONDS):
                callers.create_task(self._call(seconds, number * STAGGER_SECONDS))
            await eventually(lambda: self.served[max(REQUEST_SECONDS), "old"])
            for port, server in old.items():
                server.terminate()
                assert await asyncio.to_thread(server.wait, SECONDS_MAX) == 0, self._harness.log_of(server)
                await self._start(port, "newer")
            await eventually(lambda: self.served[max(REQUEST_SECONDS), "newer"])
            self._is_over = True

    async def _start(self, port: int, release: str) -> subprocess.Popen[bytes]:
        (self._harness.directory / "release.py").write_text(f"VERSION = {release!r}\n")
        environ = {"PORT": str(port), "DRAIN_DELAY": str(DRAIN_DELAY_SECONDS)}
        server = self._harness.run(f"{APPS}.tornado_shop", str(PROCESSES), **environ)
        await eventually(lambda: any(one.address.endswith(f":{port}") for one in self._shops.available))
        return server

    async def _call(self, seconds: float, start_delay: float) -> None:
        await asyncio.sleep(start_delay)
        while not self._is_over:
            body = f"id={next(self._ids)}&seconds={seconds}"
            try:
                response = await self._http.fetch("http://shop/", method="POST", body=body)
            except Exception as error:
                self.failures.append(f"{body}: {error!r}")
            else:
                self.served[seconds, response.body.decode()] += 1
