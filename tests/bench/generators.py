"""Load generators of our own, each in a process of its own: ``python -m tests.bench.generators <name> ...``.

They print one JSON object when they are done. For what h2load and wrk cannot do: streams that answer, many keys, calls
at set times (:mod:`tests.bench.paced`).
"""

from __future__ import annotations

import argparse
import asyncio
import json
import resource
import time
from collections.abc import Sequence
from contextlib import suppress

import uvloop

from kvserver.proto.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    PutRequest,
    RequestOp,
    TxnRequest,
    WatchCreateRequest,
    WatchRequest,
)
from tests.bench import paced
from tests.bench.figures import percentile
from tests.bench.lean import DATA, IDLE_SECONDS_MAX, LeanConnection, LeanError, frame, message, until
from tests.bench.memory import resident_bytes

WINDOW_LOW_BYTES = 16_384
"""Less than this of the server's window left: each frame is weighed before it is sent."""


def cpu_seconds() -> float:
    """The processor time of this process so far."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


async def load(
    endpoint: str,
    *,
    kind: str,
    first: int,
    keys: int,
    times: int,
    together: int,
    value_bytes: int,
    connections: int,
    in_flight: int,
) -> dict[str, float]:
    """Put ``keys`` different keys, each so many times, or grant as many leases, as fast as the server takes them.

    ``together`` puts so many keys with one txn, which is quicker when it does not matter how they came there.
    """
    opened = [await LeanConnection.connect(endpoint) for _ in range(connections)]
    done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    numbers = range(0, keys * times, together)
    calls = left = len(numbers)
    begun = iter(numbers)
    value = b"v" * value_bytes

    def one(number: int) -> PutRequest:
        return PutRequest(key=b"key-%08d" % (first + number % keys), value=value)

    def put(connection: LeanConnection) -> None:
        number = next(begun, None)
        if number is None:
            return
        if together > 1:
            puts = [RequestOp(request_put=one(each)) for each in range(number, min(number + together, keys * times))]
            connection.call("/etcdserverpb.KV/Txn", TxnRequest(success=puts).SerializeToString())
        elif kind == "put":
            connection.call("/etcdserverpb.KV/Put", one(number).SerializeToString())
        else:
            request = LeaseGrantRequest(ID=1 + first + number, TTL=3600).SerializeToString()
            connection.call("/etcdserverpb.Lease/LeaseGrant", request)

    def attach(connection: LeanConnection) -> None:
        def ended(stream_id: int) -> None:
            nonlocal left
            left -= 1
            put(connection)
            if not left:
                done.set_result(None)

        connection.on_end = ended

    started = time.monotonic()
    for connection in opened:
        attach(connection)
        for _ in range(in_flight):
            put(connection)
        connection.flush()
    await until(done, opened)
    seconds = time.monotonic() - started
    for connection in opened:
        connection.close()
    return {"seconds": seconds, "rate": calls / seconds}


async def watch(
    endpoint: str, *, watchers: int, connections: int, streams: int, seconds: float, pid: int
) -> dict[str, float]:
    """One writer, ``watchers`` watchers of its key; it writes again when all have got the event.

    ``streams`` a connection, the watchers spread evenly over them. With the server's ``pid`` also how much memory it
    has at the end, while they are all there.
    """
    opened = [await LeanConnection.connect(endpoint) for _ in range(connections)]
    writer = await LeanConnection.connect(endpoint)
    everyone = [*opened, writer]
    each = watchers // (connections * streams)
    watchers = each * connections * streams
    create = WatchRequest(create_request=WatchCreateRequest(key=b"watched")).SerializeToString()
    put = PutRequest(key=b"watched", value=b"v" * 256).SerializeToString()
    pending = watchers
    sent = 0.0
    latencies: list[tuple[float, int]] = []
    arrived: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def got(stream_id: int, count: int) -> None:
        nonlocal pending
        pending -= count
        if sent:
            latencies.append((time.perf_counter() - sent, count))
        if not pending and not arrived.done():
            arrived.set_result(None)

    for connection in opened:
        connection.on_messages = got
        for _ in range(streams):
            stream_id = connection.call("/etcdserverpb.Watch/Watch", create, end=False)
            for _ in range(each - 1):
                connection.send(stream_id, create)
        connection.flush()
    await until(arrived, everyone)
    answered: asyncio.Future[None]
    writer.on_end = lambda stream_id: answered.set_result(None)
    events = 0
    began = time.perf_counter()
    busy = cpu_seconds()
    while time.perf_counter() - began < seconds:
        pending = watchers
        arrived = asyncio.get_running_loop().create_future()
        answered = asyncio.get_running_loop().create_future()
        sent = time.perf_counter()
        writer.call("/etcdserverpb.KV/Put", put)
        writer.flush()
        try:
            await until(answered, everyone)
            await until(arrived, everyone)
        except TimeoutError:
            raise TimeoutError(f"event {events + 1}: {pending} of {watchers} watchers have not got it") from None
        events += 1
    took = time.perf_counter() - began
    used = cpu_seconds() - busy
    memory = resident_bytes(pid) if pid else 0
    for connection in everyone:
        connection.close()
    return {
        "memory": memory,
        "rate": events * watchers / took,
        "p50": percentile(latencies, 0.5),
        "p99": percentile(latencies, 0.99),
        "events": events,
        "client_cpu": used / took,
    }


class Renewals(LeanConnection):
    """Renews leases, one a stream, each again as soon as it is answered.

    The same answers come over and over: one that was read once is known by its bytes, which lead to the next request's.
    Reading them all would cost more than the server's work.
    """

    def __init__(self, authority: str) -> None:
        super().__init__(authority)
        self.answers = 0
        self._requests: dict[int, bytes] = {}
        self._known: dict[bytes, bytes] = {}

    def renew(self, lease_id: int) -> None:
        """Begin to renew a lease. Needs :meth:`flush`."""
        self.on_messages = self._answered
        body = LeaseKeepAliveRequest(ID=lease_id).SerializeToString()
        self._requests[self.call("/etcdserverpb.Lease/LeaseKeepAlive", body, end=False)] = body

    def _skim(self, data: bytes, position: int) -> int:
        """Take the answers that are known."""
        start, end = position, len(data) if self._window > WINDOW_LOW_BYTES else 0
        requests = []
        while position + 9 <= end:
            # Read only the low byte of the frame's length, because no known response is longer than 255 bytes.
            stop = position + 9 + data[position + 2]
            request = self._known.get(data[position:stop])
            if request is None:
                break
            requests.append(request)
            position = stop
        if requests:
            heads = 9 * len(requests)
            out = b"".join(requests)
            self._out.append(out)
            self._window -= len(out) - heads
            self._count_received(position - start - heads)
            self.answers += len(requests)
        return position

    def _data(self, stream_id: int, data: bytes, position: int, stop: int) -> None:
        request = self._requests.get(stream_id)
        body = data[position + 5 : stop]
        if request is not None and len(body) < 250 and data[position:stop] == message(body):
            answer = LeaseKeepAliveResponse.FromString(body)
            if not answer.TTL:
                raise LeanError(f"lease {answer.ID} is gone")
            self._known[data[position - 9 : stop]] = frame(DATA, 0, stream_id, message(request))
        super()._data(stream_id, data, position, stop)

    def _answered(self, stream_id: int, count: int) -> None:
        self.answers += count
        self.send(stream_id, self._requests[stream_id])


async def keepalive(endpoint: str, *, connections: int, streams: int, seconds: float) -> dict[str, float]:
    """One lease a stream; each stream renews its lease again as soon as it is answered."""
    opened = [await Renewals.connect(endpoint) for _ in range(connections)]
    done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    left = connections * streams

    def granted(stream_id: int) -> None:
        nonlocal left
        left -= 1
        if not left:
            done.set_result(None)

    leases = [range(first, first + streams) for first in range(1, 1 + left, streams)]
    for connection, ids in zip(opened, leases, strict=True):
        connection.on_end = granted
        for lease_id in ids:
            body = LeaseGrantRequest(ID=lease_id, TTL=60).SerializeToString()
            connection.call("/etcdserverpb.Lease/LeaseGrant", body)
        connection.flush()
    await until(done, opened)

    began = time.perf_counter()
    busy = cpu_seconds()
    for connection, ids in zip(opened, leases, strict=True):
        connection.on_end = lambda stream_id: None
        for lease_id in ids:
            connection.renew(lease_id)
        connection.flush()
    # This loop runs once, unless the server stalls before it has renewed every lease.
    while sum(connection.answers for connection in opened) < connections * streams:
        if time.perf_counter() - began > IDLE_SECONDS_MAX:
            raise TimeoutError(f"the server has not renewed each lease in {IDLE_SECONDS_MAX} s")
        with suppress(TimeoutError):
            await asyncio.wait_for(until(asyncio.get_running_loop().create_future(), opened), seconds)
    took = time.perf_counter() - began
    used = cpu_seconds() - busy
    for connection in opened:
        connection.close()
    answers = sum(connection.answers for connection in opened)
    return {"rate": answers / took, "answers": answers, "client_cpu": used / took}


def main(arguments: Sequence[str] | None = None) -> None:
    """Run one generator."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.generators")
    names = parser.add_subparsers(dest="name", required=True)
    one = names.add_parser("load", help="put many keys")
    one.add_argument("--kind", choices=("put", "lease"), default="put")
    one.add_argument("--first", type=int, default=0, help="number of the first")
    one.add_argument("--keys", type=int, required=True)
    one.add_argument("--times", type=int, default=1)
    one.add_argument("--together", type=int, default=1, help="keys that one txn puts")
    one.add_argument("--value-bytes", type=int, default=256)
    one.add_argument("--connections", type=int, default=4)
    one.add_argument("--in-flight", type=int, default=128)
    one = names.add_parser("watch", help="one writer, many watchers")
    one.add_argument("--watchers", type=int, required=True)
    one.add_argument("--connections", type=int, default=10)
    one.add_argument("--streams", type=int, default=10)
    one.add_argument("--seconds", type=float, default=3.0)
    one.add_argument("--pid", type=int, default=0, help="the server's, to read its memory")
    one = names.add_parser("keepalive", help="lease renewals")
    one.add_argument("--connections", type=int, default=10)
    one.add_argument("--streams", type=int, default=10)
    one.add_argument("--seconds", type=float, default=3.0)
    one = names.add_parser("probe", help="latency of small reads and writes until standard input names the time")
    one.add_argument("--interval", type=float, default=0.002)
    one.add_argument("--ca", default="", help="over TLS, with a certificate of this authority")
    one = names.add_parser("fixed", help="so many calls a second")
    one.add_argument("--call", choices=("put", "range"), required=True)
    one.add_argument("--rate", type=float, required=True)
    one.add_argument("--connections", type=int, default=10)
    one.add_argument("--seconds", type=float, default=3.0)
    for each in names.choices.values():
        each.add_argument("--endpoint", required=True)
    options = parser.parse_args(arguments)
    given = {name: value for name, value in vars(options).items() if name not in ("name", "endpoint")}
    as_fast_as_can_be = {"load": load, "watch": watch, "keepalive": keepalive}
    at_set_times = {"probe": paced.probe, "fixed": paced.fixed}
    if options.name in at_set_times:
        found = paced.run(at_set_times[options.name](options.endpoint, **given))
    else:
        found = uvloop.run(as_fast_as_can_be[options.name](options.endpoint, **given))
    print(json.dumps(found), flush=True)


if __name__ == "__main__":
    main()
