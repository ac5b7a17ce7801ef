"""A program that restarts three members in turn, five times, while 20 clients write.

The clients are etcd's for Go (where Go is at hand), gRPC's for Python, this project's, and JSON over HTTP/1.1. None
sends a write again that may have arrived. No write may fail, and each key has as many versions as were acknowledged.
"""

from __future__ import annotations

import argparse
import http.client
import json
import select
import shutil
import subprocess
import sys
import threading
from base64 import b64encode
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from itertools import cycle

import grpc

from kvserver.proto.rpc_pb2 import PutRequest
from recipes.sync import Client
from tests.compatibility.foreign.build import program
from tests.support.clusters import OURS, ClusterProcesses

PATIENCE_SECONDS = 30
WRITERS = 20

Put = Callable[[], object]
Connect = Callable[[str, list[str]], AbstractContextManager[Put]]
"""Takes a key and the endpoints."""


@contextmanager
def by_go(key: str, endpoints: list[str]) -> Iterator[Put]:
    command = [program("clients"), "write", key, *endpoints]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:

        def put() -> None:
            process.stdin.write(b".")
            said = process.stdout.readline()
            assert said == b"\n", said

        yield put


@contextmanager
def by_grpcio(key: str, endpoints: list[str]) -> Iterator[Put]:
    options = [("grpc.lb_policy_name", "round_robin"), ("grpc.use_local_subchannel_pool", 1)]
    request = PutRequest(key=key.encode()).SerializeToString()
    with grpc.insecure_channel("ipv4:" + ",".join(endpoints), options) as channel:
        put = channel.unary_unary("/etcdserverpb.KV/Put")
        yield lambda: put(request, timeout=PATIENCE_SECONDS, wait_for_ready=True)


@contextmanager
def by_recipes(key: str, endpoints: list[str]) -> Iterator[Put]:
    with Client(endpoints, timeout=PATIENCE_SECONDS) as client:
        yield lambda: client.put(key, "v")


@contextmanager
def by_json(key: str, endpoints: list[str]) -> Iterator[Put]:
    """Keep a connection as pools do: until the server ends it, then one to the next member that takes it."""
    body = json.dumps({"key": b64encode(key.encode()).decode()}).encode()
    others = cycle([http.client.HTTPConnection(endpoint, timeout=PATIENCE_SECONDS) for endpoint in endpoints])
    connection = next(others)

    def put() -> None:
        nonlocal connection
        for _ in endpoints:
            if connection.sock is not None and not select.select([connection.sock], [], [], 0)[0]:
                break
            connection.close()
            connection = next(others)
            try:
                connection.connect()
            except ConnectionRefusedError:
                continue
        connection.request("POST", "/v3/kv/put", body)
        answer = connection.getresponse()
        said = answer.read()
        assert answer.status == 200, said

    try:
        yield put
    finally:
        connection.close()


@dataclass
class Writer:
    """One client, and what came of its writes."""

    key: str
    connect: Connect
    acknowledged: int = 0
    stored: int = 0
    failures: list[str] = field(default_factory=list)
    wrote: threading.Event = field(default_factory=threading.Event)

    def run(self, endpoints: list[str], over: threading.Event) -> None:
        with self.connect(self.key, endpoints) as put:
            while not over.is_set():
                try:
                    put()
                except Exception as error:
                    self.failures.append(f"{self.key}: {error!r}")
                else:
                    self.acknowledged += 1
                    self.wrote.set()


def restart_under_writes(rounds: int, server: Sequence[str] = OURS) -> list[Writer]:
    """Restart each member ``rounds`` times; return the writers."""
    kinds: list[Connect] = [by_grpcio, by_recipes, by_json]
    if shutil.which("go"):
        # Build the Go client once in advance, so that no writer has to wait for the build.
        program("clients")
        kinds.append(by_go)
    writers = [Writer(f"{kind.__name__}/{number}", kind) for number, kind in zip(range(WRITERS), cycle(kinds))]

    def wait_for_a_write_of_each() -> None:
        for writer in writers:
            writer.wrote.clear()
            assert writer.wrote.wait(PATIENCE_SECONDS), f"{writer.key} does not write: {writer.failures[-1:]}"

    over = threading.Event()
    with ClusterProcesses(server) as cluster, ThreadPoolExecutor(WRITERS) as threads:
        endpoints = cluster.endpoints.split(",")
        running = [
            threads.submit(writer.run, endpoints[number % 3 :] + endpoints[: number % 3], over)
            for number, writer in enumerate(writers)
        ]
        try:
            wait_for_a_write_of_each()
            for member in rounds * list(cluster.members.values()):
                member.stop()
                member.start()
                wait_for_a_write_of_each()
        finally:
            over.set()
            for one in running:
                one.result()
        with Client(endpoints, timeout=PATIENCE_SECONDS) as client:
            for writer in writers:
                writer.stored = client.get(writer.key).version
    return writers


def main() -> int:
    """Run."""
    parser = argparse.ArgumentParser(prog="python -m tests.kvserver.integration.restarts", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="how often each member is restarted")
    parser.add_argument("--server", help="another program with the same flags, such as etcd")
    options = parser.parse_args()
    writers = restart_under_writes(options.rounds, (options.server,) if options.server else OURS)
    for writer in writers:
        print(f"{writer.key}: {writer.acknowledged} acknowledged, {writer.stored} stored", *writer.failures[:1])
    failed = sum(len(writer.failures) for writer in writers)
    print(f"{sum(writer.acknowledged for writer in writers)} writes were acknowledged, {failed} failed")
    return int(failed > 0 or any(writer.stored != writer.acknowledged for writer in writers))


if __name__ == "__main__":
    sys.exit(main())
