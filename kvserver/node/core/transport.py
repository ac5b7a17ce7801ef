"""The seam between a member and the others: what the node wants of the network, and what the network brings.

``kvserver.peer`` implements :class:`Transport` over TCP, the simulation over a virtual network. Both sides of the seam
live on the loop thread and return at once; completions may come before the call returns.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Protocol

from kvserver.errors import Code, KvError
from kvserver.raft import Acknowledged, Message


class NotAskedError(KvError):
    """A call did not leave this member, since there is no connection to the other one. It can be made again."""

    code = Code.UNAVAILABLE
    message = "kvserver: no connection to the other member"


Result = bytes | list[bytes] | KvError
"""What a request comes to: a serialized response, in parts if it is large, or why there is none."""

Done = Callable[[Result], None]
"""The completion of a request, whether a client or another member made it: called once, with the result."""

Propose = Callable[[bytes, bytes, object, Done | None], None]
"""Kind, serialized request, request, completion."""


def whole(response: bytes | list[bytes]) -> bytes:
    """Return a serialized response in one piece."""
    return b"".join(response) if isinstance(response, list) else response


class Transport(Protocol):
    """Carries a member's messages, snapshots and calls to the others."""

    def set_peers(self, peers: Mapping[int, tuple[str, ...]]) -> None:
        """Say who the others are, by member id, with their peer URLs; replaces what was said before."""
        ...

    def send(self, messages: Sequence[Message]) -> None:
        """Send Raft messages, in order to each receiver. What cannot be sent is dropped: Raft repeats itself."""
        ...

    def send_soon(self, messages: Sequence[Message]) -> None:
        """Send appends without entries, a little later.

        Such appends only tell how far the log is committed, and nobody waits for that. Until one is on its way, another
        append to the same member makes it needless.
        """
        ...

    def send_snapshot(self, message: Message, chunks: Iterator[bytes], done: Callable[[bool], None]) -> None:
        """Stream a state beside the messages, so that it never delays them.

        Args:
            message: the Raft message that names the snapshot; the receiver steps it once the state is durable there.
            chunks: the state, produced as it is taken.
            done: told once whether the receiver has it.
        """
        ...

    def call(self, member_id: int, kind: int, payload: bytes, done: Done) -> None:
        """Make a call that is not Raft's to another member; it is made at most once, never repeated.

        Args:
            member_id: whom to call.
            kind: the kind of call; see ``leader_calls``.
            payload: its argument.
            done: gets, once, the answer; or the error that the other member answered, of the same class; or
                :class:`NotAskedError`; or ``TimeoutConnectionLostError`` if nobody knows whether the call arrived.
        """
        ...


class Alone:
    """The transport of a member without others."""

    def set_peers(self, peers: Mapping[int, tuple[str, ...]]) -> None:
        """Do nothing."""

    def send(self, messages: Sequence[Message]) -> None:
        """Drop what has no receiver."""

    send_soon = send

    def send_snapshot(self, message: Message, chunks: Iterator[bytes], done: Callable[[bool], None]) -> None:
        """Say that it did not arrive."""
        done(False)

    def call(self, member_id: int, kind: int, payload: bytes, done: Done) -> None:
        """Say that there is nobody to ask."""
        done(NotAskedError())


class SnapshotReceiver(Protocol):
    """Takes one state that another member streams."""

    def write(self, chunk: bytes) -> None:
        """Take the next chunk; blocks on the disk, so it is called off the loop thread."""
        ...

    def commit(self) -> None:
        """Make what was written durable; blocks too. The snapshot is installed afterwards."""
        ...

    def abort(self) -> None:
        """Forget what was written: the stream broke."""
        ...


class Receiver(Protocol):
    """What the network calls on the member."""

    def step(self, messages: Sequence[Message]) -> None:
        """Take Raft messages of another member."""
        ...

    def receive_snapshot(self, message: Message) -> SnapshotReceiver | None:
        """Begin to take a state; None if it is not wanted now."""
        ...

    def install_snapshot(self, message: Message) -> None:
        """Install the state that ``commit`` made durable."""
        ...

    def answer(self, member_id: int, kind: int, payload: bytes, done: Done) -> None:
        """Answer a call of another member."""
        ...

    def acknowledged_by(self, member_id: int) -> Acknowledged:
        """Return what another member is known to have made durable; sent to it when a connection opens."""
        ...

    def check_acknowledged(self, member_id: int, known: Acknowledged) -> None:
        """Take what another member knows of this one, before any message of its connection."""
        ...

    def fence(self, reason: str) -> None:
        """End permanently: another process runs under this member's id."""
        ...

    def gone(self, member_id: int) -> None:
        """Note that a member's process has ended: its machine answers, and says that nobody listens there."""
        ...

    def unreachable(self, member_id: int) -> None:
        """Note that messages to a member were lost."""
        ...
