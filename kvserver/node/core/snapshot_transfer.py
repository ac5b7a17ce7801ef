"""Snapshot transfer: the leader's state is sent to members that need entries which are dropped, and installed there.

A received snapshot is on this member's disk before the Raft core hears of it. The core then wants a record in the log
that says that the snapshot counts (the engine's next write). Once that record is durable, the snapshot is loaded, a
slice a step, beside the present state, which serves until the last step. The core hands out no entries meanwhile. A
crash at any point leaves either the old state and log, or the new state and the record.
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
"""Opens a snapshot that is on the disk."""


class SnapshotTransfer:
    """Snapshots on their way to other members, and one that came from another member.

    Args:
        raft: says who needs a snapshot, and takes the received ones.
        machine: holds the state.
        wake: called when the core may have something new to say.
        catchup_bytes: how much of the log may be kept for a member that is being sent a snapshot.
    """

    def __init__(self, raft: RawNode, machine: StateMachine, wake: Callable[[], None], catchup_bytes: int) -> None:
        self._raft = raft
        self._machine = machine
        self._wake = wake
        self._catchup_bytes = catchup_bytes
        self._received: dict[int, Chunks] = {}
        self._installing = 0
        self._receivers: dict[int, int] = {}
        """The index of the snapshot that a member was sent, until that member's log has caught up."""
        self._failed: dict[int, int] = {}
        """For a member that did not get its snapshot: in how many ticks the core learns that, and tries again."""

    # -- sending --------------------------------------------------------------------------------------------------

    def send(self, message: Message, transport: Transport) -> None:
        """Stream the present state, pinned by this call, to the receiver of a snapshot message."""
        receiver = message.to_id
        self._failed.pop(receiver, None)
        self._receivers[receiver] = self._machine.applied_index

        def done(arrived: bool) -> None:
            if arrived:
                self._raft.report_snapshot(receiver, ok=True)
                self._wake()
            else:
                # The receiver may have no room, or another snapshot on its way: no use to try at every heartbeat.
                self._receivers.pop(receiver, None)
                self._failed[receiver] = limits.STATE_RETRY_TICKS

        transport.send_snapshot(message, self._machine.snapshot(), done)

    def tick(self) -> None:
        """Let one tick pass."""
        for receiver, ticks in list(self._failed.items()):
            if ticks > 1:
                self._failed[receiver] = ticks - 1
            else:
                del self._failed[receiver]
                self._raft.report_snapshot(receiver, ok=False)

    def needless(self, index: int) -> int:
        """Return up to which index the log can be dropped, at most ``index``.

        A member that was sent a snapshot needs the entries after it, also those written while the snapshot was on its
        way. Without them it would need another snapshot at once, and so on as long as there are enough writes. The
        entries are kept for that member unless they take too much memory.
        """
        needless = index
        if self._receivers:
            progress = self._raft.status().progress
            for receiver, sent in list(self._receivers.items()):
                one = progress.get(receiver)
                if one is None or one.match >= index or self._raft.bytes_after(sent) > self._catchup_bytes:
                    del self._receivers[receiver]
                else:
                    needless = min(needless, max(sent, one.match))
        return needless

    # -- receiving ------------------------------------------------------------------------------------------------

    def wants(self, message: Message) -> bool:
        """Return whether the snapshot that a message announces is of use here, before it is streamed."""
        snapshot = message.snapshot
        return snapshot is not None and message.term >= self._raft.term and snapshot.index > self._raft.commit_index

    def received(self, index: int, chunks: Chunks) -> None:
        """Note that a snapshot is durable here; it does not count yet."""
        self._received[index] = chunks

    def install(self, index: int) -> Generator[None, None, bool]:
        """Load the snapshot of ``index``, whose record in the log is durable, a slice a step.

        Returns:
            Whether it is the member's state now; False if a newer snapshot came meanwhile.
        """
        self._installing = index
        machine = self._machine
        chunks = self._received[index]
        self._received = {other: chunks for other, chunks in self._received.items() if other > index}
        for _ in machine.restore_slices(chunks(), f"the snapshot of index {index} that another member sent"):
            yield
            if self._installing != index:
                return False
        if machine.applied_index != index:
            raise InvariantError(f"the snapshot is of index {machine.applied_index}, it was announced as of {index}")
        log.info("installed the snapshot of index %d that another member sent", index)
        return True
