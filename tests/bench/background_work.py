"""The kinds of big work that small reads and writes are measured beside."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from threading import Event

import grpc

from kvserver.proto import rpc_pb2
from tests.bench import load
from tests.bench.case import COMPACT, DEFRAGMENT, KEY, RANGE, SMALL_VALUE_BYTES, TXN, VALUE_BYTES, Settings, fill, write
from tests.bench.servers import TLS, BenchCluster, BenchServer
from tests.bench.tails import Tail

DELETE, RANGE_STREAM = "/etcdserverpb.KV/DeleteRange", "/etcdserverpb.KV/RangeStream"
WATCH = "/etcdserverpb.Watch/Watch"
EVERYTHING = {"key": b"key-", "range_end": b"key."}

MANY, TXN_KEYS = 100_000, 10_000
NEW_WATCHERS, VERSIONS, WATCH_STREAMS = 1_000, 100, 10
HANDSHAKES_A_SECOND, HANDSHAKES_SECONDS = 300, 2


class BesideRange(Tail):
    """One Range over many keys, again and again."""

    repeated = True

    def __init__(self) -> None:
        super().__init__(f"a range of {MANY:,} keys")

    def command(self, settings: Settings) -> str:
        """Return what is run."""
        return f"Range over {MANY:,} keys with values of {VALUE_BYTES} bytes"

    def prepare(self, server: BenchServer, settings: Settings) -> None:
        """Load the keys."""
        fill(server, MANY, VALUE_BYTES)

    def ready(self, server: BenchServer, settings: Settings, cleanup: ExitStack) -> Callable[[], None]:
        """Read all keys."""
        request = rpc_pb2.RangeRequest(**EVERYTHING).SerializeToString()

        def work() -> None:
            if len(server.call(RANGE, request)) < MANY * VALUE_BYTES:
                raise load.LoadError(f"{server.kind}: the answer is too short")

        return work


class BesideRangeStream(Tail):
    """One RangeStream over very many keys."""

    def __init__(self, keys: int) -> None:
        super().__init__(f"{keys:,} keys by RangeStream")
        self._keys = keys

    def command(self, settings: Settings) -> str:
        """Return what is run."""
        return f"RangeStream over {self._keys:,} keys with values of {SMALL_VALUE_BYTES} bytes"

    def prepare(self, server: BenchServer, settings: Settings) -> None:
        """Load the keys."""
        fill(server, self._keys, SMALL_VALUE_BYTES)

    def ready(self, server: BenchServer, settings: Settings, cleanup: ExitStack) -> Callable[[], None]:
        """Read all keys."""
        request = rpc_pb2.RangeRequest(**EVERYTHING).SerializeToString()

        def work() -> None:
            received = sum(map(len, server.channel.unary_stream(RANGE_STREAM)(request)))
            if received < self._keys * SMALL_VALUE_BYTES:
                raise load.LoadError(f"{server.kind}: the answer is too short")

        return work


class BesideCompaction(Tail):
    """A compaction that drops one old version of each key."""

    def __init__(self) -> None:
        super().__init__(f"a compaction of {MANY:,} revisions")

    def command(self, settings: Settings) -> str:
        """Return what is run."""
        return f"{MANY:,} keys of {VALUE_BYTES} bytes written anew, Compact (physical) at the last revision"

    def prepare(self, server: BenchServer, settings: Settings) -> None:
        """Load the keys."""
        write(server, MANY, VALUE_BYTES)

    def ready(self, server: BenchServer, settings: Settings, cleanup: ExitStack) -> Callable[[], None]:
        """Write the keys anew."""
        write(server, MANY, VALUE_BYTES)
        request = rpc_pb2.CompactionRequest(revision=server.revision(), physical=True).SerializeToString()
        return lambda: _call(server, COMPACT, request)


class BesideTxn(Tail):
    """A txn that compares and writes many keys, again and again."""

    repeated = True
    args = (f"--max-txn-ops={TXN_KEYS}",)

    def __init__(self) -> None:
        super().__init__(f"a txn over {TXN_KEYS:,} keys")

    def command(self, settings: Settings) -> str:
        """Return what is run."""
        return (
            f"Txn: compare the versions of all {TXN_KEYS:,} keys, put each with {SMALL_VALUE_BYTES} bytes; "
            f"both servers with {self.args[0]}"
        )

    def prepare(self, server: BenchServer, settings: Settings) -> None:
        """Load the keys."""
        fill(server, TXN_KEYS, SMALL_VALUE_BYTES)

    def ready(self, server: BenchServer, settings: Settings, cleanup: ExitStack) -> Callable[[], None]:
        """Compose the txn."""
        compare = rpc_pb2.Compare(
            **EVERYTHING, target=rpc_pb2.Compare.VERSION, result=rpc_pb2.Compare.GREATER, version=0
        )
        puts = [
            rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=b"key-%08d" % number, value=b"v" * SMALL_VALUE_BYTES))
            for number in range(TXN_KEYS)
        ]
        request = rpc_pb2.TxnRequest(compare=[compare], success=puts).SerializeToString()

        def work() -> None:
            if not rpc_pb2.TxnResponse.FromString(server.call(TXN, request)).succeeded:
                raise load.LoadError(f"{server.kind}: the txn did not write")

        return work


class BesideDelete(Tail):
    """One DeleteRange of many keys that somebody watches; it ends when all events have arrived."""

    def __init__(self) -> None:
        super().__init__(f"a delete of {MANY:,} watched keys")

    def command(self, settings: Settings) -> str:
        """Return what is run."""
        return f"DeleteRange over {MANY:,} keys under one watch, until it has all events"

    def ready(self, server: BenchServer, settings: Settings, cleanup: ExitStack) -> Callable[[], None]:
        """Load the keys and watch them."""
        fill(server, MANY, VALUE_BYTES)
        create = rpc_pb2.WatchCreateRequest(**EVERYTHING)
        events = watch(server, [create], cleanup)
        next(events)
        request = rpc_pb2.DeleteRangeRequest(**EVERYTHING).SerializeToString()

        def work() -> None:
            server.call(DELETE, request)
            take(events, MANY)

        return work


class BesideNewWatchers(Tail):
    """Many watchers that begin long ago, each on a key of its own; it ends when all have caught up."""

    def __init__(self) -> None:
        super().__init__(f"{NEW_WATCHERS:,} new watchers with long histories")

    def command(self, settings: Settings) -> str:
        """Return what is run."""
        return (
            f"{NEW_WATCHERS:,} keys written {VERSIONS} times each; a watcher for each key from revision 1, "
            f"on {WATCH_STREAMS} streams, until all have all events"
        )

    def prepare(self, server: BenchServer, settings: Settings) -> None:
        """Write the histories."""
        write(server, NEW_WATCHERS, VALUE_BYTES, times=VERSIONS)

    def ready(self, server: BenchServer, settings: Settings, cleanup: ExitStack) -> Callable[[], None]:
        """Say who watches what."""
        creates = [
            rpc_pb2.WatchCreateRequest(key=b"key-%08d" % number, start_revision=1) for number in range(NEW_WATCHERS)
        ]
        threads = cleanup.enter_context(ThreadPoolExecutor(WATCH_STREAMS))

        def catch_up(mine: Sequence[rpc_pb2.WatchCreateRequest]) -> None:
            take(watch(server, mine, cleanup), len(mine) * VERSIONS)

        def work() -> None:
            for stream in [threads.submit(catch_up, creates[first::WATCH_STREAMS]) for first in range(WATCH_STREAMS)]:
                stream.result()

        return work


class BesideSnapshot(Tail):
    """Defragment: genuine etcd writes its file anew, ours a snapshot."""

    def __init__(self) -> None:
        super().__init__(f"a snapshot of {MANY:,} keys (defragment)")

    def command(self, settings: Settings) -> str:
        """Return what is run."""
        return f"Defragment with {MANY:,} keys of {VALUE_BYTES} bytes"

    def prepare(self, server: BenchServer, settings: Settings) -> None:
        """Load the keys."""
        fill(server, MANY, VALUE_BYTES)

    def ready(self, server: BenchServer, settings: Settings, cleanup: ExitStack) -> Callable[[], None]:
        """Nothing is to be prepared: the small writes since the last one make a difference."""
        return lambda: _call(server, DEFRAGMENT, b"")


class BesideHandshakes(Tail):
    """New encrypted connections at a steady pace, each for one call."""

    door = TLS
    work_metric = ("handshakes done", "/s")

    def __init__(self) -> None:
        super().__init__(f"{HANDSHAKES_A_SECOND} TLS handshakes a second")

    def _command(self, url: str, body: str) -> list[str]:
        connections = HANDSHAKES_A_SECOND * HANDSHAKES_SECONDS
        return load.connects_command(url, RANGE, body, connections=connections, rate=HANDSHAKES_A_SECOND)

    def command(self, settings: Settings) -> str:
        """Return what is run."""
        return " ".join(self._command("URL", "range.bin")) + "; reads and writes over TLS, too"

    def ready(self, server: BenchServer, settings: Settings, cleanup: ExitStack) -> Callable[[], None]:
        """Write down the call."""
        body = settings.directory / "range.bin"
        body.write_bytes(load.grpc_body(rpc_pb2.RangeRequest(key=KEY).SerializeToString()))

        def work() -> None:
            self._rate, _ = load.h2load(self._command(server.url, str(body)))

        return work

    def _work_figure(self, took: float) -> float:
        return self._rate


class BesideTransfer(Tail):
    """A member that was away while more was written than the log keeps: the leader sends it the whole state."""

    def __init__(self) -> None:
        super().__init__(f"a snapshot of {MANY:,} keys sent to a member that lags")

    def command(self, settings: Settings) -> str:
        """Return what is run."""
        return f"a follower is stopped, {MANY:,} keys of {VALUE_BYTES} bytes are written, and it starts again"

    def ready(self, server: BenchServer, settings: Settings, cleanup: ExitStack) -> Callable[[], None]:
        """Leave a follower behind."""
        assert isinstance(server, BenchCluster)
        follower = server.stop_follower()
        write(server, MANY, VALUE_BYTES)
        return lambda: server.catch_up(follower)


def _call(server: BenchServer, path: str, request: bytes) -> None:
    server.call(path, request)


def watch(
    server: BenchServer, creates: Sequence[rpc_pb2.WatchCreateRequest], cleanup: ExitStack
) -> Iterator[rpc_pb2.WatchResponse]:
    """Open a stream with watchers; answers what it brings. It ends with the cleanup."""
    over = Event()

    def requests() -> Iterator[rpc_pb2.WatchRequest]:
        for create in creates:
            yield rpc_pb2.WatchRequest(create_request=create)
        over.wait()

    call: grpc.Call = server.channel.stream_stream(
        WATCH,
        request_serializer=rpc_pb2.WatchRequest.SerializeToString,
        response_deserializer=rpc_pb2.WatchResponse.FromString,
    )(requests())
    cleanup.callback(call.cancel)
    cleanup.callback(over.set)
    return call  # type: ignore[no-any-return]


def take(responses: Iterator[rpc_pb2.WatchResponse], events: int) -> None:
    """Wait for so many events.

    Raises:
        LoadError: a watcher was cancelled.
    """
    while events > 0:
        response = next(responses)
        if response.canceled:
            raise load.LoadError(f"a watcher was cancelled: {response.cancel_reason}")
        events -= len(response.events)


def beside_work(stream_keys: int) -> tuple[Tail, ...]:
    """Return what one member is measured by."""
    return (
        BesideRange(),
        BesideRangeStream(stream_keys),
        BesideCompaction(),
        BesideTxn(),
        BesideDelete(),
        BesideNewWatchers(),
        BesideSnapshot(),
        BesideHandshakes(),
    )
