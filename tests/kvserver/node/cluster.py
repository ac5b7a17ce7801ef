"""Several members over a network in memory: each a :class:`~tests.kvserver.node.shell.Shell`, one step at a time.

What members send lies in the network until :meth:`Cluster.deliver` brings it, which a test can have lose, repeat and
reorder. Members crash and start again from what was durable.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from random import Random

from kvserver.errors import KvError, TimeoutConnectionLostError
from kvserver.node.core.membership import Member, addition
from kvserver.node.core.transport import Done, NotSentError
from kvserver.proto import rpc_pb2 as pb
from kvserver.raft import ConfChange, Message
from tests.kvserver.node.shell import Shell, Ticket
from tests.support.simfs import SimFileSystem

ROUNDS_MAX = 10_000

Delivery = Callable[[], None]


class Link:
    """The transport of one member."""

    def __init__(self, cluster: Cluster, member_id: int) -> None:
        self._cluster = cluster
        self._id = member_id
        self.peers: dict[int, tuple[str, ...]] = {}

    def set_peers(self, peers: Mapping[int, tuple[str, ...]]) -> None:
        self.peers = dict(peers)

    def send(self, messages: Sequence[Message]) -> None:
        for message in messages:
            self._cluster.post(self._id, message.to_id, self._step(message))

    def _step(self, message: Message) -> Delivery:
        return lambda: self._cluster.members[message.to_id].engine.step([message])

    def send_soon(self, messages: Sequence[Message]) -> None:
        self.send(messages)

    def send_snapshot(self, message: Message, chunks: Iterator[bytes], done: Callable[[bool], None]) -> None:
        """Stream a state; it arrives as one delivery, chunk by chunk, and is durable then."""
        cluster = self._cluster
        if (self._id, message.to_id) in cluster.cut:
            done(False)
            return
        answer = [done]
        cluster.streams.append(answer)

        def arrive() -> None:
            if not answer:
                return
            driver = cluster.members[message.to_id].driver
            received = driver.receive_snapshot(message)
            if received is not None:
                for chunk in chunks:
                    received.write(chunk)
                received.commit()
                driver.install_snapshot(message)
                cluster.snapshots_sent += 1
            answer.pop()(received is not None)

        cluster.post(self._id, message.to_id, arrive)

    def call(self, member_id: int, kind: int, payload: bytes, done: Done) -> None:
        """Ask; a lost question or answer is noticed when the test says so (``Cluster.lose_calls``)."""
        cluster = self._cluster
        if member_id not in self.peers or (self._id, member_id) in cluster.cut:
            done(NotSentError())
            return
        asked: list[Done] = [done]
        cluster.calls.append(asked)

        def answered(answer: bytes | KvError) -> None:
            cluster.post(member_id, self._id, lambda: asked.pop()(answer) if asked else None)

        cluster.post(
            self._id,
            member_id,
            lambda: cluster.members[member_id].engine.answer(self._id, kind, payload, answered),
        )


class Cluster:
    """Members 1 to ``size``, founded together."""

    def __init__(self, size: int = 3, seed: int = 0, **changes: object) -> None:
        self.rng = Random(seed)
        self.founders = tuple(range(1, size + 1))
        self.changes = changes
        self.members: dict[int, Shell] = {}
        self.network: list[tuple[int, int, Delivery]] = []
        self.cut: set[tuple[int, int]] = set()
        self.calls: list[list[Done]] = []
        self.streams: list[list[Callable[[bool], None]]] = []
        self.loss = 0.0
        self.repetition = 0.0
        self.reorder = False
        self.snapshots_sent = 0
        self._starts = 0
        for member_id in self.founders:
            self.start(member_id)

    def start(self, member_id: int) -> Shell:
        """Start a member, again from what was durable if it ran before; one that is no founder joins."""
        self._starts += 1
        before = self.members.get(member_id)
        shell = Shell(
            None if before is None else SimFileSystem(before.fs.disk.after([])),
            member_id=member_id,
            founders=self.founders if member_id in self.founders else (),
            transport=Link(self, member_id),
            seed=self._starts,
            started=False,
            **self.changes,
        )
        self.members[member_id] = shell
        shell.driver.start()
        return shell

    def crash(self, member_id: int) -> None:
        """Let a member lose what is not durable, and start it again.

        What was under way to it is lost; what it sent before still arrives.
        """
        self.network = [item for item in self.network if item[1] != member_id]
        self.start(member_id)

    # -- the network ------------------------------------------------------------------------------------------------

    def post(self, sender: int, receiver: int, delivery: Delivery) -> None:
        """Put something into the network."""
        if receiver not in self.members or (sender, receiver) in self.cut or self.rng.random() < self.loss:
            return
        self.network.append((sender, receiver, delivery))
        if self.rng.random() < self.repetition:
            self.network.append((sender, receiver, delivery))

    def deliver(self, count: int | None = None) -> bool:
        """Bring what lies in the network; False when there was nothing."""
        if not self.network:
            return False
        if self.reorder:
            self.rng.shuffle(self.network)
        arriving = self.network[:count]
        del self.network[: len(arriving)]
        for sender, receiver, delivery in arriving:
            if (sender, receiver) not in self.cut:
                delivery()
        return True

    def lose_calls(self) -> None:
        """Let those who wait for answers to questions, or send a state, learn that the connection broke."""
        streams, self.streams = self.streams, []
        for sending in streams:
            if sending:
                sending.pop()(False)
        calls, self.calls = self.calls, []
        for asked in calls:
            if asked:
                asked.pop()(TimeoutConnectionLostError())

    def isolate(self, *members: int) -> None:
        """Cut the connections between these members and the others."""
        others = [member for member in self.members if member not in members]
        self.cut |= {pair for one in members for other in others for pair in ((one, other), (other, one))}

    def heal(self) -> None:
        """Mend all connections."""
        self.cut.clear()

    # -- steps ------------------------------------------------------------------------------------------------------

    def settle(self) -> None:
        """Take steps until nothing is left to do."""
        for _ in range(ROUNDS_MAX):
            for shell in self.members.values():
                shell.settle()
            if not self.deliver():
                return
        raise AssertionError("the cluster does not come to rest")

    def creep(self) -> None:
        """Let members do what they can, then bring one thing, or else let a tick pass."""
        for shell in self.members.values():
            shell.settle()
        if not self.deliver(1):
            for shell in self.members.values():
                shell.ticks(settled=False)

    def tick(self, count: int = 1) -> None:
        """Let ticks pass on all members."""
        for _ in range(count):
            for shell in self.members.values():
                shell.ticks(settled=False)
            self.settle()

    def until(self, condition: Callable[[], bool], ticks: int = 300) -> None:
        """Let time pass until a condition holds."""
        for _ in range(ticks):
            if condition():
                return
            self.tick()
        raise AssertionError("it did not come to that")

    def elect(self, among: Sequence[int] | None = None) -> Shell:
        """Let time pass until one of the members leads and the others of them follow it."""
        chosen = [self.members[member] for member in among or self.members]

        def agreed() -> bool:
            leaders = {shell.raft.leader_id for shell in chosen}
            return len(leaders) == 1 and any(shell.engine.is_leader for shell in chosen)

        self.until(agreed)
        return next(shell for shell in chosen if shell.engine.is_leader)

    def followers(self) -> list[Shell]:
        """Those who do not lead."""
        return [shell for shell in self.members.values() if not shell.engine.is_leader]

    def see_through(self, *tickets: Ticket) -> None:
        """Let time pass until these are answered."""
        self.until(lambda: all(ticket.done for ticket in tickets))

    def check_equal(self) -> None:
        """Check that all members hold the same."""
        self.settle()
        states = {
            (shell.machine.applied_index, shell.machine.store.hash_kv()[0], tuple(shell.machine.lessor.snapshot()))
            for shell in self.members.values()
        }
        assert len(states) == 1, states


LEARNER = addition(Member(4, ("http://127.0.0.1:4",), is_learner=True))


def running(size: int = 3, **changes: object) -> tuple[Cluster, Shell]:
    """A cluster whose members have published themselves, and its leader."""
    cluster = Cluster(size, **changes)
    leader = cluster.elect()
    cluster.until(lambda: all(shell.engine.is_serving for shell in cluster.members.values()))
    return cluster, leader


def request(shell: Shell, change: ConfChange) -> Ticket:
    """Ask a member for a change."""
    ticket = Ticket(shell, change)
    shell.engine.member_changes.request(change, ticket)
    return ticket


def members(ticket: Ticket) -> dict[int, bool]:
    """The ids in an answer, and whether they are learners."""
    assert isinstance(ticket.result, bytes), ticket.result
    return {member.ID: member.isLearner for member in pb.MemberListResponse.FromString(ticket.result).members}


def write(cluster: Cluster, shell: Shell, count: int, prefix: bytes = b"") -> None:
    """Write keys on a member, and see it through."""
    for first in range(0, count, 50):
        numbers = range(first, min(first + 50, count))
        cluster.see_through(*[shell.put(b"%s%d" % (prefix, number)) for number in numbers])
