"""What a case is: one load with its figures, run on both servers in turn."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from kvserver.proto import rpc_pb2
from tests.bench import load
from tests.bench.servers import PLAIN, BenchServer

VALUE_BYTES = 256
SMALL_VALUE_BYTES = 64
KEY = b"key"

BUSY_CORES = ": busy cores"
"""Ends the name of a figure that shows how busy the servers were."""

TXN_OPERATIONS_MAX = 128
FRAME_BYTES_MAX, PUT_BYTES = 16_000, 40
"""What the generator puts into one request, and about how many bytes a put has beside its value."""

PUT, RANGE, TXN = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range", "/etcdserverpb.KV/Txn"
COMPACT, DEFRAGMENT = "/etcdserverpb.KV/Compact", "/etcdserverpb.Maintenance/Defragment"


SIZES = {"keys": 10_000_000, "watchers": 100_000, "leases": 100_000, "values": 1_000}
"""How many of each there are in the cases that are about size."""


@dataclass(frozen=True, slots=True)
class Settings:
    """How long and how much."""

    seconds: int
    directory: Path
    stream_keys: int = 1_000_000
    sizes: Mapping[str, int] = field(default_factory=lambda: dict(SIZES))


@dataclass(frozen=True, slots=True)
class Metric:
    """A figure that a case gives.

    Attributes:
        name: its name.
        unit: what it counts.
        higher_is_better: whether more is better.
        digits: after the point.
        short: its name in the table, below another one that it belongs to.
        has_ratio: whether one server's figure can be called better than the other's.
    """

    name: str
    unit: str = "/s"
    higher_is_better: bool = True
    digits: int = 0
    short: str = ""
    has_ratio: bool = True


class Case(ABC):
    """One load, run on both servers in turn.

    Attributes:
        name: its name.
        metrics: the figures that it gives.
        part: what it belongs to; see :data:`tests.bench.cases.PARTS`.
        rounds_max: at most so many rounds.
        door: how clients reach the servers.
        args: further command line arguments of both servers.
        restarts: whether it starts the servers anew.
    """

    name: str
    metrics: tuple[Metric, ...]
    part = "calls"
    rounds_max: int | None = None
    door = PLAIN
    args: Sequence[str] = ()
    restarts = False

    @abstractmethod
    def command(self, settings: Settings) -> str:
        """Return what is run, for the reader."""

    def prepare(self, server: BenchServer, settings: Settings) -> None:  # noqa: B027 - most need nothing
        """Fill a fresh server."""

    def prepare_together(self, servers: Mapping[str, BenchServer], settings: Settings) -> None:  # noqa: B027 - as above
        """Find out what a run needs to know of both."""

    @abstractmethod
    def run(self, server: BenchServer, settings: Settings) -> dict[str, float]:
        """Run once; answers each metric by name. A metric that a server does not have may be missing."""


def put_body(key: bytes = KEY) -> bytes:
    """A put with a value of 256 bytes."""
    return rpc_pb2.PutRequest(key=key, value=b"v" * VALUE_BYTES).SerializeToString()


def fill(server: BenchServer, keys: int, value_bytes: int) -> None:
    """Put so many keys, many with each txn: for what does not depend on how they came there."""
    together = min(TXN_OPERATIONS_MAX, FRAME_BYTES_MAX // (value_bytes + PUT_BYTES))
    _fill(server, keys, value_bytes=value_bytes, together=together)


def write(server: BenchServer, keys: int, value_bytes: int, times: int = 1) -> None:
    """Put so many keys, each so many times, and each time with a revision of its own."""
    _fill(server, keys, value_bytes=value_bytes, times=times)


def _fill(server: BenchServer, keys: int, **options: int) -> None:
    load.generator(load.generator_command(server.endpoint, "load", keys=keys, **options))
    if server.count() < keys:
        raise load.LoadError(f"{server.kind}: {server.count()} keys, {keys} were put")


def readable(command: list[str]) -> str:
    """Return a command line as one would type it."""
    return " ".join(["python", *command[1:]])
