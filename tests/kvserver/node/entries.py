"""Applies requests to a state machine as log entries."""

from __future__ import annotations

from kvserver.errors import KvError
from kvserver.mvcc.ranges import run
from kvserver.node.core.state_machine import Job, LongEntry, StateMachine
from kvserver.node.core.transport import Result, whole
from kvserver.raft import Entry, EntryType


def entry_of(index: int, kind: bytes, request: object) -> Entry:
    assert hasattr(request, "SerializeToString")
    return Entry(1, index, EntryType.NORMAL, kind + request.SerializeToString())


def apply(machine: StateMachine, entry: Entry, request: object, *, unasked: bool = False) -> Result:
    """Apply an entry and all work it began; answer as the proposer would be."""
    result = machine.apply_without_waiter(entry) if unasked else machine.apply(entry, request)
    if isinstance(result, LongEntry):
        try:
            result = whole(run(result.steps))
        except KvError as error:
            result = error
    finished: list[bytes] = []
    for job in machine.jobs:
        try:
            while True:
                next(job.steps)
        except StopIteration as end:
            finished.append(end.value)
    machine.jobs.clear()
    machine.applied_index, machine.applied_term = entry.index, entry.term
    return finished[-1] if isinstance(result, Job) else result
