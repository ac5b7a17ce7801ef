"""The clients of a trial: writers and readers on all members at once, and holders of leases.

A client that does not learn what became of a call goes on with the next member; nothing is repeated. Every call is
recorded for the checker.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from queue import SimpleQueue
from random import Random

import grpc

from kvserver.proto import rpc_pb2
from tests.campaigns.faults.campaign import random_request
from tests.campaigns.faults.checker import Call, Put, Request
from tests.campaigns.faults.client import Api, perform, record
from tests.support.channels import is_reached

LEASE_SECONDS = 300
"""Far longer than any trial stands still: a lease that ends is lost."""

KEEP_ALIVE_SECONDS = 20.0
"""How long one stream of renewals goes on; a member that stands still is left then."""

_LOST = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.RESOURCE_EXHAUSTED,
)


class Clients:
    """Threads that call a cluster until they are stopped.

    Args:
        endpoints: the members; client n begins at the n-th.
        writers: how many read and write.
        rng: what they do.
        holders: how many hold a lease with a key.
    """

    def __init__(self, endpoints: Sequence[str], *, writers: int, rng: Random, holders: int = 1) -> None:
        self.calls: list[Call] = []
        self.held: dict[bytes, int] = {}
        """Keys that must be there at the end, with their leases."""
        self.renewals = 0
        self.failure: BaseException | None = None
        self._granted: dict[str, int] = {}
        self._endpoints = list(endpoints)
        self._stop = threading.Event()
        self._threads = [
            threading.Thread(target=self._run, args=(work, f"{name}{number}", number, Random(rng.random())))
            for work, name, count in ((self._write, "writer", writers), (self._hold, "holder", holders))
            for number in range(count)
        ]

    def start(self) -> None:
        """Begin."""
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Let them finish their calls.

        Raises:
            AssertionError: a member refused what it should not.
        """
        self._stop.set()
        for thread in self._threads:
            thread.join()
        if self.failure is not None:
            raise AssertionError(f"a client failed: {self.failure!r}") from self.failure

    def acknowledged_since(self, began: float) -> list[Call]:
        """Return the writes that began at some time or later and were acknowledged."""
        return [call for call in tuple(self.calls) if call.began >= began and call.answer and call.request.writes]

    def _run(self, work: Callable[[Api, str, Random], None], client: str, number: int, rng: Random) -> None:
        """Work with one member after the other, each until a call is lost there."""
        try:
            while not self._stop.is_set():
                api = Api(self._endpoints[number % len(self._endpoints)])
                number += 1
                try:
                    if is_reached(api.channel, 0.5):
                        work(api, client, rng)
                finally:
                    api.close()
        except BaseException as error:
            self.failure = error

    def _do(self, api: Api, client: str, request: Request) -> bool:
        """Make a call; tell whether it was answered."""
        return record(client, request, self.calls, lambda: perform(api, request)).answer is not None

    def _write(self, api: Api, client: str, rng: Random) -> None:
        while not self._stop.is_set():
            if not self._do(api, client, random_request(client, len(self.calls), rng)):
                return

    def _hold(self, api: Api, client: str, rng: Random) -> None:
        """Grant a lease, put a key under it, and keep it alive through all faults."""
        key = f"held/{client}".encode()
        lease = self._granted.setdefault(client, rng.randrange(1, 1 << 62))
        try:
            if key not in self.held:
                try:
                    api.lease_grant(rpc_pb2.LeaseGrantRequest(ID=lease, TTL=LEASE_SECONDS))
                except grpc.RpcError as error:
                    if error.code() != grpc.StatusCode.FAILED_PRECONDITION:
                        raise
                    # The lease already exists, because an earlier attempt succeeded although its response was lost.
                if not self._do(api, client, Request((Put(key, b"", lease),))):
                    return
                self.held[key] = lease
            self._keep_alive(api, lease)
        except grpc.RpcError as error:
            if error.code() not in _LOST:
                raise

    def _keep_alive(self, api: Api, lease: int) -> None:
        requests: SimpleQueue[rpc_pb2.LeaseKeepAliveRequest | None] = SimpleQueue()
        call = api.lease_keep_alive(iter(requests.get, None), timeout=KEEP_ALIVE_SECONDS)
        try:
            while not self._stop.wait(0.2):
                requests.put(rpc_pb2.LeaseKeepAliveRequest(ID=lease))
                answer = next(call)
                assert answer.TTL > 0, f"lease {lease} was lost"
                self.renewals += 1
        finally:
            requests.put(None)
            call.cancel()
