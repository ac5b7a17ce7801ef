"""Members without a node: a network and a receiver that remembers what came."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from random import Random

from kvserver.errors import KvError
from kvserver.node.core.transport import Done
from kvserver.peer.identity import Identity
from kvserver.peer.network import Network
from kvserver.peer.port import Pages
from kvserver.raft import Acknowledged, Entry, Message, MessageType, Snapshot
from kvserver.security.credentials import Credentials
from kvserver.security.settings import TlsSettings
from kvserver.system.runtime import SystemClock
from tests.support.waiting import eventually

CLUSTER = 0xC0FFEE


class Taker:
    """Takes a snapshot into memory."""

    def __init__(self) -> None:
        self.chunks: list[bytes] = []
        self.is_durable = False
        self.is_aborted = False
        self.may_write = None

    def write(self, chunk: bytes) -> None:
        self.chunks.append(chunk)

    def commit(self) -> None:
        self.is_durable = True

    def abort(self) -> None:
        self.is_aborted = True


PLAIN = TlsSettings(flags="peer-")

tls = PLAIN
"""What members are given. The fixture ``transport`` sets it, so that the tests run once more with TLS."""


def url_of(port: int, host: str = "127.0.0.1") -> str:
    """Return the URL of a peer port on this machine."""
    return f"{'http' if tls is PLAIN else 'https'}://{host}:{port}"


class Member:
    """One member: its network, and what it got."""

    def __init__(self, member_id: int, *, cluster_id: int = CLUSTER, url: str = "") -> None:
        self.member_id = member_id
        self.credentials = Credentials(tls, connects=True)
        self.network = Network(
            (url or url_of(0),), clock=SystemClock(), rng=Random(member_id), credentials=self.credentials
        )
        self.network.bind()
        self.url = self.network.urls[0]
        self.identity = Identity(cluster_id, member_id, (self.url,))
        self.messages: list[Message] = []
        self.lost: list[int] = []
        self.ended: list[int] = []
        self.questions: list[tuple[int, int, bytes, Done]] = []
        self.takers: list[Taker] = []
        self.installed: list[Message] = []
        self.removed: set[int] = set()
        self.was_removed = 0
        self.takes_snapshots = True
        self.witnessed: dict[int, Acknowledged] = {}
        self.checked: dict[int, Acknowledged] = {}
        self.fenced: list[str] = []

    def start(self, *others: Member) -> None:
        """Begin, knowing others."""
        self.network.set_peers({other.member_id: (other.url,) for other in others})
        self.network.start(
            self.identity,
            self,
            Pages(lambda: b'[{"id":1}]', lambda: (not self.lost, "lonely" if self.lost else ""), lambda: ""),
            is_removed=self.removed.__contains__,
            on_removed=self._removed,
        )

    def _removed(self) -> None:
        self.was_removed += 1

    # -- Receiver -------------------------------------------------------------------------------------------------

    def step(self, messages: Sequence[Message]) -> None:
        self.messages += messages

    def receive_snapshot(self, message: Message) -> Taker | None:
        if not self.takes_snapshots:
            return None
        self.takers.append(Taker())
        return self.takers[-1]

    def install_snapshot(self, message: Message) -> None:
        self.installed.append(message)

    def answer(self, member_id: int, kind: int, payload: bytes, done: Done) -> None:
        self.questions.append((member_id, kind, payload, done))
        if kind == 1:
            done(payload.upper())

    def acknowledged_by(self, member_id: int) -> Acknowledged:
        return self.witnessed.get(member_id, Acknowledged())

    def check_acknowledged(self, member_id: int, known: Acknowledged) -> None:
        self.checked[member_id] = known

    def fence(self, reason: str) -> None:
        self.fenced.append(reason)

    def gone(self, member_id: int) -> None:
        self.ended.append(member_id)

    def unreachable(self, member_id: int) -> None:
        self.lost.append(member_id)


async def connected(*members: Member) -> None:
    """Wait until each of some members reaches the others."""
    for member in members:
        for other in members:
            if other is not member:
                await eventually(lambda member=member, other=other: is_up(member, other))


def is_up(member: Member, other: Member) -> bool:
    """Tell whether a member has a connection to another."""
    samples = member.network.samples()["etcd_network_active_peers"]
    assert isinstance(samples, dict)
    return bool(samples.get((f"{member.member_id:x}", f"{other.member_id:x}")))


@asynccontextmanager
async def cluster(size: int = 2) -> AsyncIterator[list[Member]]:
    """Some members that know and reach each other."""
    members = [Member(number) for number in range(1, size + 1)]
    try:
        for member in members:
            member.start(*(other for other in members if other is not member))
        await connected(*members)
        yield members
    finally:
        for member in members:
            await member.network.stop()


def append(sender: Member, receiver: Member, index: int, *datas: bytes) -> Message:
    """An append message."""
    entries = [Entry(1, index + at, 0, data) for at, data in enumerate(datas)]
    return Message(MessageType.APPEND, receiver.member_id, sender.member_id, 1, index - 1, 1, entries=entries)


def snapshot_message(sender: Member, receiver: Member) -> Message:
    """The message that names a snapshot."""
    return Message(MessageType.SNAPSHOT, receiver.member_id, sender.member_id, 1, snapshot=Snapshot(100, 1))


def failing(chunks: int) -> Iterator[bytes]:
    """A state that cannot be taken to its end."""
    for number in range(chunks):
        yield b"%d" % number
    raise KvError("cannot be read")
