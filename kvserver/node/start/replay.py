"""Replays the log into the state machine at startup, before the member joins the Raft protocol.

Committed entries need no votes, writes or responses. Entries are streamed, and each compaction finishes before the next
entry is applied, so a restart needs no more memory than normal operation.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import groupby

from kvserver.errors import KvError
from kvserver.mvcc.ranges import run
from kvserver.mvcc.replay import replay_puts
from kvserver.node.core import log_records
from kvserver.node.core.state_machine import LongEntry, StateMachine
from kvserver.raft import ConfChangeError, Entry, EntryType, HardState, InitialState, Snapshot
from kvserver.raft.confchange import apply_change

log = logging.getLogger(__name__)

_PUT = log_records.PUT[0]
_FORWARDED = log_records.FORWARDED[0]


def _is_put(entry: Entry) -> bool:
    data = entry.data
    if entry.type or not data:
        return False
    return data[0] == _PUT or (data[0] == _FORWARDED and data[log_records.FORWARDED_BYTES] == _PUT)


def replay_committed(
    machine: StateMachine, entries: Iterator[Entry], hard_state: HardState, kept_entries: int, kept_bytes: int
) -> InitialState:
    """Apply the committed entries, and return the initial state of the Raft core.

    Args:
        machine: the state before the first entry.
        entries: the log after that state; fully consumed.
        hard_state: provides the commit index.
        kept_entries: the maximum number of applied entries kept in memory for lagging members.
        kept_bytes: the maximum total size of those entries.

    Raises:
        DataDirError: an entry cannot be read, or this version does not support its kind.
    """
    kept: deque[Entry] = deque()
    before = Entry(machine.applied_term, machine.applied_index, EntryType.NORMAL, b"")

    def committed() -> Iterator[Entry]:
        nonlocal before
        size = 0
        for entry in entries:
            kept.append(entry)
            if entry.index > hard_state.commit:
                return
            size += len(entry.data)
            machine.replayed_bytes += len(entry.data)
            state = machine.conf_state
            # Applied entries are kept only so that other members can catch up, so a single member keeps none.
            count = kept_entries if len(state.voters) > 1 or state.learners else 0
            while len(kept) > count or size > kept_bytes:
                before = kept.popleft()
                size -= len(before.data)
            yield entry

    replay(machine, committed())
    snapshot = Snapshot(before.index, before.term, machine.conf_state)
    return InitialState(hard_state, snapshot, [*kept, *entries], machine.applied_index)


def replay(machine: StateMachine, entries: Iterable[Entry]) -> None:
    """Apply committed entries that follow the applied index.

    Raises:
        DataDirError: this version does not support an entry's kind.
    """
    # Finish any compaction that was in progress when the snapshot was taken.
    _finish_removals(machine)
    for are_puts, group in groupby(entries, _is_put):
        if are_puts and machine.takes_puts:
            _replay_puts(machine, group)
        else:
            for entry in group:
                _apply(machine, entry)
    machine.watchable.flush()


def _finish_removals(machine: StateMachine) -> None:
    while machine.jobs:
        run(machine.jobs.pop().steps)


def _replay_puts(machine: StateMachine, entries: Iterator[Entry]) -> None:
    def requests() -> Iterator[bytes]:
        for entry in entries:
            data = entry.data
            yield data[1:] if data[0] == _PUT else data[log_records.FORWARDED_BYTES + 1 :]
            machine.applied_index = entry.index
            machine.applied_term = entry.term

    uncounted = machine.applied_index - machine.puts
    replay_puts(
        machine.store,
        requests(),
        lambda request: machine.apply(Entry(0, 0, EntryType.NORMAL, log_records.PUT + request), None),
    )
    machine.puts = machine.applied_index - uncounted


def _apply(machine: StateMachine, entry: Entry) -> None:
    result = machine.apply_without_waiter(entry)
    if isinstance(result, LongEntry):
        # An error is the entry's normal result: the entry failed in the same way when it was first applied.
        with suppress(KvError):
            run(result.steps)
    for change in machine.conf_changes:
        try:
            machine.conf_state = apply_change(machine.conf_state, change)
        except ConfChangeError as error:
            log.warning("a committed membership change has no effect: %s", error)
    machine.conf_changes.clear()
    _finish_removals(machine)
    machine.applied_index = entry.index
    machine.applied_term = entry.term
