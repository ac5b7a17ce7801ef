"""Snapshot transfer: sends the leader's state to members that need compacted entries, and installs it there.

A received snapshot is made durable before the Raft core sees it. The engine's next write then commits it with a log
record. Once that record is durable, the snapshot is loaded in slices while the old state keeps serving until the last
step. The core returns no committed entries meanwhile. A crash at any point leaves either the old state and log, or the
new state and the record.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator, Iterator

from kvserver import limits
from kvserver.node.core.state_machine import StateMachine
from kvserver.node.core.transport import Transport
from kvserver.raft import InvariantError, Message, RawNode

log = logging.getLogger(__name__)

Chunks = Callable[[], Iterator[bytes]]
"""Opens a snapshot file and returns its chunks."""


class SnapshotTransfer:
    """Tracks outgoing snapshots and installs received ones.

    Args:
        raft: decides who needs a snapshot, and accepts received ones.
        machine: holds the state.
        wake: called when the Raft core may have new output.
        catchup_bytes: the maximum log size retained for a member that is receiving a snapshot.
    """

    def __init__(self, raft: RawNode, machine: StateMachine, wake: Callable[[], None], catchup_bytes: int) -> None:
        self._raft = raft
        self._machine = machine
        self._wake = wake
        self._catchup_bytes = catchup_bytes
        self._received: dict[int, Chunks] = {}
        self._installing = 0
        self._receivers: dict[int, int] = {}
        """The index of the snapshot sent to each member, until that member has caught up."""
        self._failed: dict[int, int] = {}
        """For each failed transfer, the ticks until the failure is reported to the core, which then retries."""

    # -- sending --------------------------------------------------------------------------------------------------

    def send(self, message: Message, transport: Transport) -> None:
        """Pin the current state and stream it to the receiver of a snapshot message."""
        receiver = message.to_id
        self._failed.pop(receiver, None)
        self._receivers[receiver] = self._machine.applied_index

        def done(arrived: bool) -> None:
            if arrived:
                self._raft.report_snapshot(receiver, ok=True)
                self._wake()
            else:
                # The transfer failed. Wait before retrying, because the receiver may be out of space or busy with
                # another snapshot.
                self._receivers.pop(receiver, None)
                self._failed[receiver] = limits.STATE_RETRY_TICKS

        transport.send_snapshot(message, self._machine.snapshot(), done)

    def tick(self) -> None:
        """Advance by one tick."""
        for receiver, ticks in list(self._failed.items()):
            if ticks > 1:
                self._failed[receiver] = ticks - 1
            else:
                del self._failed[receiver]
                self._raft.report_snapshot(receiver, ok=False)

    def compactable(self, index: int) -> int:
        """Return the highest index, at most ``index``, up to which the log can be compacted.

        A member that was sent a snapshot needs the entries after it, including those written during the transfer.
        Otherwise it would need one snapshot after another under sustained writes. These entries are retained unless
        they use too much memory.
        """
        compactable = index
        if self._receivers:
            progress = self._raft.status().progress
            for receiver, sent in list(self._receivers.items()):
                one = progress.get(receiver)
                if one is None or one.match >= index or self._raft.bytes_after(sent) > self._catchup_bytes:
                    del self._receivers[receiver]
                else:
                    compactable = min(compactable, max(sent, one.match))
        return compactable

    # -- receiving ------------------------------------------------------------------------------------------------

    def wants(self, message: Message) -> bool:
        """Return whether this member needs the snapshot that a message announces, before it is streamed."""
        snapshot = message.snapshot
        return snapshot is not None and message.term >= self._raft.term and snapshot.index > self._raft.commit_index

    def received(self, index: int, chunks: Chunks) -> None:
        """Record that a received snapshot is durable. It is not committed yet."""
        self._received[index] = chunks

    def install(self, index: int) -> Generator[None, None, bool]:
        """Load the snapshot at ``index``, one slice per step. Its log record must be durable.

        Returns:
            Whether it was installed; False if a newer snapshot superseded it.
        """
        self._installing = index
        machine = self._machine
        chunks = self._received[index]
        self._received = {other: chunks for other, chunks in self._received.items() if other > index}
        for _ in machine.restore_slices(chunks(), f"the received snapshot at index {index}"):
            yield
            if self._installing != index:
                return False
        if machine.applied_index != index:
            raise InvariantError(
                f"the snapshot is at index {machine.applied_index}, but was announced at index {index}"
            )
        log.info("installed the received snapshot at index %d", index)
        return True
