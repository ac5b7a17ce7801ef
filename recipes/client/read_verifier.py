"""Checks that reads return what their callers expect, with one txn for all the callers of a client.

The first caller waits for its delay, and then reads on behalf of all those that have arrived. If it is
cancelled, the next caller takes over, so there is no background task to close.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING

from kvserver.proto import kv_pb2, rpc_pb2
from recipes.client.lease_clock import now
from recipes.errors import ClientError

if TYPE_CHECKING:
    from recipes.client.transport.rpc import Rpc

TXN_READS_MAX = 128
"""The servers' default limit of operations in a txn."""

TXN_BYTES_MAX = 1 << 20
"""The most data that one txn is expected to return."""

COMPARED_KEYS_PER_SECOND = 5
"""The mean rate of one client's full comparisons. A fleet of 2,000 thus reads 10,000 keys per second."""

COMPARISON_SECONDS_MAX = 600.0
"""The longest period for one comparison, so that a very large cache is not wrong for hours."""


@dataclass(frozen=True, slots=True)
class ExpectedRead:
    """A read, the number of keys in its range, and the records that it should return, sorted by key."""

    request: rpc_pb2.RangeRequest
    count: int
    records: Sequence[kv_pb2.KeyValue] = ()

    def matches(self, response: rpc_pb2.RangeResponse) -> bool:
        """Return whether the response is the expected one."""
        return response.count == self.count and list(response.kvs) == list(self.records)


Plan = Callable[[], Sequence[ExpectedRead] | None]
"""Returns a caller's reads just before they are sent, or None if there would be too many."""


@dataclass(eq=False, slots=True)
class _Check:
    plan: Plan
    reads: Sequence[ExpectedRead] = ()
    outcome: bool | ClientError | None = None


class ReadVerifier:
    """The pending checks of one client."""

    def __init__(self, rpc: Rpc) -> None:
        self._rpc = rpc
        self._checks: list[_Check] = []
        self._turn = asyncio.Lock()
        self._reserved_until = 0.0

    def reserve_comparison(self, keys: int) -> float:
        """Return the seconds after which a caller may read this many keys in order to compare them.

        Each caller gets a period in proportion to its keys, after those of earlier callers, and a random time in it.
        """
        present = now()
        period = min(keys / COMPARED_KEYS_PER_SECOND, COMPARISON_SECONDS_MAX)
        begins_at = max(present, self._reserved_until)
        self._reserved_until = begins_at + period
        return begins_at - present + random.random() * period

    async def verify(self, plan: Plan, delay: float) -> bool:
        """Return whether all the planned reads return what is expected; False if they do not fit into a txn.

        Raises:
            ClientError: The txn failed, possibly because of another caller's read.
        """
        if not self._checks:
            # Create a new lock, because an idle client may have moved to another event loop.
            self._turn = asyncio.Lock()
        check = _Check(plan)
        self._checks.append(check)
        try:
            async with self._turn:
                if check.outcome is None:
                    await asyncio.sleep(delay)
                    for batch in list(self._batches()):
                        await self._send(batch)
        finally:
            self._checks.remove(check)
        if isinstance(check.outcome, ClientError):
            raise check.outcome
        return bool(check.outcome)

    def _batches(self) -> Iterator[list[_Check]]:
        """Plan the undecided checks, and group those that need a request."""
        batch: list[_Check] = []
        batch_reads: list[ExpectedRead] = []
        for check in self._checks:
            if check.outcome is not None:
                continue
            reads = check.plan()
            if reads is None or not _fits(reads):
                check.outcome = False
            elif not reads:
                check.outcome = True
            else:
                if not _fits([*batch_reads, *reads]):
                    yield batch
                    batch = []
                    batch_reads = []
                check.reads = reads
                batch.append(check)
                batch_reads += reads
        if batch:
            yield batch

    async def _send(self, batch: list[_Check]) -> None:
        operations = [rpc_pb2.RequestOp(request_range=read.request) for check in batch for read in check.reads]
        try:
            response = await self._rpc.kv.txn(rpc_pb2.TxnRequest(success=operations), read_only=True)
        except ClientError as error:
            for check in batch:
                check.outcome = error
            return
        ranges = (one.response_range for one in response.responses)
        for check in batch:
            own = list(islice(ranges, len(check.reads)))
            check.outcome = all(read.matches(found) for read, found in zip(check.reads, own, strict=True))


def _fits(reads: Sequence[ExpectedRead]) -> bool:
    size = sum(record.ByteSize() for read in reads for record in read.records)
    return len(reads) <= TXN_READS_MAX and size <= TXN_BYTES_MAX
