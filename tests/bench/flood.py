"""``make bench NAME=flood``: how long lease renewals take while clients flood a cluster with large writes.

Each client has its own gRPC channel and starts all its puts at once. Meanwhile, one bystander for each member renews a
lease through that member ten times a second.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import statistics
import time
from collections import Counter
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from queue import SimpleQueue

import grpc

from kvserver.proto import rpc_pb2 as pb
from tests.support.clusters import ClusterProcesses

TIMEOUT_SECONDS = 120
RENEWAL_INTERVAL_SECONDS = 0.1
CHANNEL_OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]


def flood(endpoints: list[str], clients: int, puts: int) -> Counter[str]:
    """Put values of 1 MB through all members, and count the outcomes."""
    request = pb.PutRequest(key=b"flood", value=os.urandom(1_000_000)).SerializeToString()
    with ExitStack() as stack:
        calls = []
        for number in range(clients):
            channel = stack.enter_context(grpc.insecure_channel(endpoints[number % len(endpoints)], CHANNEL_OPTIONS))
            put = channel.unary_unary("/etcdserverpb.KV/Put")
            calls += [put.future(request, TIMEOUT_SECONDS) for _ in range(puts)]
        return Counter(call.details() if call.exception() else "ok" for call in calls)


def renew_until(endpoint: str, flooding: Future[Future[Counter[str]]], granted: SimpleQueue[None]) -> list[float]:
    """Renew a lease until the flood is over, and return the duration of each renewal."""
    durations = []
    requests: SimpleQueue[bytes | None] = SimpleQueue()
    with grpc.insecure_channel(endpoint, CHANNEL_OPTIONS) as channel:
        try:
            grant = channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")
            lease = pb.LeaseGrantResponse.FromString(grant(pb.LeaseGrantRequest(TTL=60).SerializeToString(), 30))
        finally:
            granted.put(None)
        responses = channel.stream_stream("/etcdserverpb.Lease/LeaseKeepAlive")(iter(requests.get, None))
        try:
            while not flooding.result().done():
                started = time.monotonic()
                requests.put(pb.LeaseKeepAliveRequest(ID=lease.ID).SerializeToString())
                if not pb.LeaseKeepAliveResponse.FromString(next(responses)).TTL:
                    raise RuntimeError(f"the lease at {endpoint} has expired")
                durations.append(time.monotonic() - started)
                time.sleep(RENEWAL_INTERVAL_SECONDS)
        finally:
            requests.put(None)
    return durations


def peak_mib(pid: int) -> int:
    """Return the most memory that a process has had resident."""
    (line,) = (line for line in Path(f"/proc/{pid}/status").read_text().splitlines() if line.startswith("VmHWM"))
    return int(line.split()[1]) >> 10


def main() -> None:
    """Run one flood, and print a line for each member."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--members", type=int, default=3)
    parser.add_argument("--clients", type=int, default=16)
    parser.add_argument("--puts", type=int, default=50, help="for each client")
    parser.add_argument("--memory-mib", type=int, default=1024, help="each member's memory budget")
    options = parser.parse_args()
    flags = [f"--memory-budget-bytes={options.memory_mib << 20}"]
    with (
        ClusterProcesses(size=options.members, args=flags) as cluster,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as writers,
        ThreadPoolExecutor(options.members) as bystanders,
    ):
        members = list(cluster.members.values())
        flooding: Future[Future[Counter[str]]] = Future()
        granted: SimpleQueue[None] = SimpleQueue()
        renewals = [bystanders.submit(renew_until, member.endpoint, flooding, granted) for member in members]
        for _ in members:
            granted.get()
        started = time.monotonic()
        endpoints = [member.endpoint for member in members]
        flooding.set_result(writers.submit(flood, endpoints, options.clients, options.puts))
        print(f"puts: {dict(flooding.result().result())} in {time.monotonic() - started:.1f} s")
        for member, renewing in zip(members, renewals, strict=True):
            durations = renewing.result()
            log = member.log_tail(1 << 24)
            print(
                f"{member.name}: renewals took {statistics.median(durations):.3f} s at the median and "
                f"{max(durations):.3f} s at most; peak memory {peak_mib(member.pid)} MiB; "
                f"elected {log.count('became leader at term') // 2} times; stale {log.count('cannot keep up')} times"
            )


if __name__ == "__main__":
    main()
