"""Single calls under h2load, and the JSON gateway under wrk."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from kvserver.proto import rpc_pb2
from tests.bench import load
from tests.bench.case import BUSY_CORES, KEY, PUT, RANGE, Case, Metric, Settings, put_body
from tests.bench.servers import PLAIN, TLS, BenchServer


class H2Load(Case):
    """A unary call under h2load; over TLS from a user who is logged in."""

    def __init__(
        self,
        name: str,
        path: str,
        body: bytes,
        shape: tuple[int, int],
        *,
        fill: Callable[[BenchServer, Settings], None] | None = None,
        writes: bool = False,
        door: str = PLAIN,
    ) -> None:
        connections, streams = shape
        self.name = f"{name} {connections}x{streams}" + (f", {door}" if door else "")
        self.door = door
        if door:
            self.part = "TLS"
            self.rounds_max = 3
        self.metrics = (Metric(self.name),)
        self._slug = re.sub(r"[^a-z0-9]+", "-", self.name)
        self._path = path
        self._body = body
        self._shape = shape
        self._fill = fill
        self._writes = writes

    def _command(self, url: str, settings: Settings, body: str, token: str) -> list[str]:
        connections, streams = self._shape
        return load.h2load_command(
            url, self._path, body, connections=connections, streams=streams, seconds=settings.seconds, token=token
        )

    def command(self, settings: Settings) -> str:
        """Return what is run."""
        return " ".join(self._command("URL", settings, f"{self._slug}.bin", "TOKEN" if self.door else ""))

    def prepare(self, server: BenchServer, settings: Settings) -> None:
        """Fill a fresh server."""
        if self._fill is not None:
            self._fill(server, settings)
        if self.door:
            server.enable_users(KEY)

    def run(self, server: BenchServer, settings: Settings) -> dict[str, float]:
        """Run once."""
        body = settings.directory / f"{self._slug}.bin"
        body.write_bytes(load.grpc_body(self._body))
        # Check the gRPC status with one call first, because h2load checks only HTTP statuses.
        server.call(self._path, self._body, token=server.token)
        before = server.revision()
        rate, requests = load.h2load(self._command(server.url, settings, str(body), server.token))
        written = server.revision() - before
        if self._writes and written < requests:
            raise load.LoadError(f"{self.name}: {requests} requests succeeded, but {written} were carried out")
        return {self.name: rate}


class Connects(Case):
    """Many clients that connect over TLS at once, each for one call."""

    part = "TLS"
    door = TLS
    rounds_max = 3

    def __init__(self, clients: int) -> None:
        self.name = f"{clients:,} clients connect at once, TLS"
        self.metrics = (Metric(self.name),)
        self._clients = clients

    def _command(self, url: str, body: str) -> list[str]:
        return load.connects_command(url, RANGE, body, connections=self._clients)

    def command(self, settings: Settings) -> str:
        """Return what is run."""
        return " ".join(self._command("URL", "range.bin"))

    def run(self, server: BenchServer, settings: Settings) -> dict[str, float]:
        """Run once."""
        body = settings.directory / "range.bin"
        body.write_bytes(load.grpc_body(rpc_pb2.RangeRequest(key=KEY).SerializeToString()))
        return {self.name: load.h2load(self._command(server.url, str(body)))[0]}


class EveryMember(Case):
    """Puts to all members of a cluster at once, each under an h2load of its own."""

    rounds_max = 3

    def __init__(self, shape: tuple[int, int]) -> None:
        self._connections, self._streams = shape
        self.name = f"put to every member {self._connections}x{self._streams}"
        self.metrics = (Metric(self.name), Metric(self.name + BUSY_CORES, " cores", digits=2, has_ratio=False))

    def _command(self, url: str, settings: Settings, body: str) -> list[str]:
        return load.h2load_command(
            url, PUT, body, connections=self._connections, streams=self._streams, seconds=settings.seconds
        )

    def command(self, settings: Settings) -> str:
        """Return what is run."""
        return "for each member: " + " ".join(self._command("URL", settings, "put.bin"))

    def run(self, server: BenchServer, settings: Settings) -> dict[str, float]:
        """Run once; the connections are those of each member."""
        body = settings.directory / "put.bin"
        body.write_bytes(load.grpc_body(put_body()))
        before = server.revision()
        commands = [self._command(url, settings, str(body)) for url in server.urls]
        with ThreadPoolExecutor(len(commands)) as threads:
            runs, cores = load.with_busy_cores(server.pids, lambda: list(threads.map(load.h2load, commands)))
        written, requests = server.revision() - before, sum(count for _, count in runs)
        if written < requests:
            raise load.LoadError(f"{self.name}: {requests} requests succeeded, but {written} were carried out")
        return {self.name: sum(rate for rate, _ in runs), self.name + BUSY_CORES: cores}


class Wrk(Case):
    """A call of the JSON gateway under wrk with 32 connections."""

    def __init__(self, name: str, path: str, body: dict[str, str]) -> None:
        self.name = f"gateway {name}, 32 connections"
        self.metrics = (Metric(self.name),)
        self._slug = f"gateway-{name}.lua"
        self._path = path
        self._body = json.dumps(body)

    def _command(self, url: str, settings: Settings, script: str) -> list[str]:
        return load.wrk_command(url, self._path, script, connections=32, seconds=settings.seconds)

    def command(self, settings: Settings) -> str:
        """Return what is run."""
        return " ".join(self._command("URL", settings, self._slug))

    def prepare(self, server: BenchServer, settings: Settings) -> None:
        """Write the key that ranges read."""
        server.call(PUT, put_body())

    def run(self, server: BenchServer, settings: Settings) -> dict[str, float]:
        """Run once."""
        script = load.wrk_script(settings.directory / self._slug, self._body)
        return {self.name: load.wrk(self._command(server.url, settings, script))}
