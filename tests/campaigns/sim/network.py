"""What members say to each other: late, twice, out of order, again after a restart, or never.

A :class:`Port` is the transport of one life of a member. Raft's messages may be lost, repeated and overtaken, since the
core promises to live with it. Questions are asked once at most, and states are streamed in order, since that is what
``node.transport`` promises the node.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from kvserver import limits
from kvserver.errors import KvError, TimeoutConnectionLostError
from kvserver.node.core.transport import Done, NotSentError, SnapshotReceiver
from kvserver.peer import codec
from kvserver.raft import Message, MessageType
from tests.campaigns.sim.options import NetworkOptions
from tests.campaigns.sim.world import World
from tests.kvserver.raft.invariants import InvariantBrokenError

if TYPE_CHECKING:
    from tests.campaigns.sim.host import Host, Process

REMEMBERED = 40
"""Old messages that may come again."""


class Network:
    """The links between members."""

    def __init__(self, world: World, options: NetworkOptions, granted: Callable[[int, int, int], None]) -> None:
        self.world = world
        self.options = options
        self.hosts: dict[int, Host] = {}
        self.cut: set[tuple[int, int]] = set()
        """Pairs (from, to) between which nothing passes."""
        self.granted = granted
        self.on_arrived: Callable[[int, list[Message]], None] = lambda target, messages: None
        """Gets all that arrives for a member id, whether that member runs or not."""
        self.on_delivered: Callable[[Process, list[Message]], None] = lambda process, messages: None
        self._encoder = codec.MessageEncoder()
        self._old: deque[list[Message]] = deque(maxlen=REMEMBERED)

    def delay(self) -> float:
        """How long the next thing takes."""
        return self.world.between(self.options.delay_min, self.options.delay_max)

    def process(self, source: int, target: int) -> Process | None:
        """The member at the other end, if anything reaches it now."""
        host = self.hosts.get(target)
        return None if host is None or (source, target) in self.cut else host.process

    def send(self, messages: list[Message]) -> None:
        """Carry Raft messages of one member to another."""
        world, options = self.world, self.options
        source, target = messages[0].from_id, messages[0].to_id
        if options.encoded:
            frames = [self._encoder.encode(message) for message in messages]
            messages = [codec.decode_message(frame[codec.HEADER.size :], source, target) for frame in frames]
        if world.chance(options.loss):
            world.note("lost", source % 1000, target % 1000, len(messages))
            return
        world.after(self.delay(), partial(self._arrive, source, target, messages))
        if options.duplication and world.chance(options.duplication):
            world.note("doubled", source % 1000, target % 1000)
            world.after(self.delay(), partial(self._arrive, source, target, messages))
        if options.replay:
            self._old.append(messages)
            if world.chance(options.replay):
                old = world.rng.choice(self._old)
                world.note("replayed", old[0].from_id % 1000, old[0].to_id % 1000)
                world.after(self.delay(), partial(self._arrive, old[0].from_id, old[0].to_id, old))

    def _arrive(self, source: int, target: int, messages: list[Message]) -> None:
        self.on_arrived(target, messages)
        process = self.process(source, target)
        if process is not None:
            process.run(partial(self._deliver, process, messages))
            return
        self.world.note("undelivered", source % 1000, target % 1000)
        sender = self.process(target, source)
        if sender is not None:
            sender.run(partial(sender.driver.unreachable, target))

    def _deliver(self, process: Process, messages: list[Message]) -> None:
        process.driver.step(messages)
        self.on_delivered(process, messages)


class Port:
    """The way of one member's process to the others."""

    def __init__(self, network: Network, process: Process) -> None:
        self._network = network
        self._process = process
        self._id = process.host.member_id
        self.peers: dict[int, tuple[str, ...]] = {}
        self._news: dict[int, Message] = {}

    def set_peers(self, peers: Mapping[int, tuple[str, ...]]) -> None:
        """Learn who the others are."""
        self.peers = dict(peers)

    def send(self, messages: Sequence[Message]) -> None:
        """Send Raft messages."""
        groups: dict[int, list[Message]] = {}
        for message in messages:
            self._check_promise(message)
            if message.type is MessageType.APPEND:
                self._news.pop(message.to_id, None)
            groups.setdefault(message.to_id, []).append(message)
        one_by_one = self._network.options.reorder
        for group in groups.values():
            for part in [[message] for message in group] if one_by_one else [group]:
                self._network.send(part)

    def send_soon(self, messages: Sequence[Message]) -> None:
        """Send news of commits a little later, unless another append comes first."""
        if not self._news:
            self._process.call_later(limits.PEER_COMMIT_NOTIFY_SECONDS, self._send_news)
        for message in messages:
            self._news[message.to_id] = message

    def _send_news(self) -> None:
        news, self._news = self._news, {}
        self.send(list(news.values()))

    def _check_promise(self, message: Message) -> None:
        """Demand that a promise leaves only once what it promises is durable."""
        kind = message.type
        disk = self._process.host.disk
        if kind is MessageType.VOTE or (kind is MessageType.VOTE_RESPONSE and not message.reject):
            candidate = message.from_id if kind is MessageType.VOTE else message.to_id
            try:
                self._network.granted(message.from_id, message.term, candidate)
            except InvariantBrokenError as error:
                self._network.world.violation = error
            state = disk.hard_state
            if state.term < message.term or (state.term == message.term and state.vote != candidate):
                self._broken(f"votes before its vote is durable: {message}")
        elif kind is MessageType.APPEND_RESPONSE and not message.reject and not disk.holds_acknowledged(message):
            self._broken(f"acknowledges what is not durable: {message}")

    def _broken(self, what: str) -> None:
        self._network.world.violation = InvariantBrokenError(f"{self._process.host.name} {what}")

    def call(self, member_id: int, kind: int, payload: bytes, done: Done) -> None:
        """Ask another member something."""
        network, process = self._network, self._process
        if member_id not in self.peers or network.process(self._id, member_id) is None:
            done(NotSentError())
            return
        asked = [done]

        def answer(result: bytes | KvError) -> None:
            if asked:
                process.run(partial(asked.pop(), result))

        def arrive() -> None:
            other = network.process(self._id, member_id)
            if other is None or network.world.chance(network.options.loss):
                answer(TimeoutConnectionLostError())
            else:
                other.run(partial(other.driver.answer, self._id, kind, payload, answered))

        def answered(result: bytes | KvError) -> None:
            # Encode and decode the response, to check that errors keep their class on the wire.
            frame = codec.encode_response(0, result)
            _, result = codec.decode_response(frame[4], frame[codec.HEADER.size :])
            network.world.after(network.delay(), partial(returned, result))

        def returned(result: bytes | KvError) -> None:
            lost = (member_id, self._id) in network.cut or network.world.chance(network.options.loss)
            answer(TimeoutConnectionLostError() if lost else result)

        network.world.after(network.delay(), arrive)
        # If the other member dies or is cut off, the call fails after a delay, when the broken connection is noticed.
        network.world.after(3.0, partial(answer, TimeoutConnectionLostError()))

    def send_snapshot(self, message: Message, chunks: Iterator[bytes], done: Callable[[bool], None]) -> None:
        """Stream a state to another member."""
        _Stream(self._network, self._process, message, chunks, done).begin()


class _Stream:
    """One state on its way."""

    def __init__(
        self,
        network: Network,
        sender: Process,
        message: Message,
        chunks: Iterator[bytes],
        done: Callable[[bool], None],
    ) -> None:
        self._network = network
        self._sender = sender
        self._message = message
        self._chunks = chunks
        self._done = done
        self._target: Process | None = None
        self._receiver: SnapshotReceiver | None = None
        self._forget: list[Callable[[], None]] = []
        self._ended = False

    def begin(self) -> None:
        self._network.world.note("snapshot sent", self._message.to_id % 1000)
        self._forget.append(self._sender.at_end(partial(self._end, False)))
        self._carry(self._opened)

    def _carry(self, deliver: Callable[[Process], None]) -> None:
        """Do something at the other end, if the link is still there."""
        self._network.world.after(self._network.delay(), partial(self._arrive, deliver))

    def _arrive(self, deliver: Callable[[Process], None]) -> None:
        message = self._message
        target = self._network.process(message.from_id, message.to_id)
        if self._target is None and target is not None:
            self._target = target
            self._forget.append(target.at_end(partial(self._end, False)))
        if target is None or target is not self._target or not self._sender.alive:
            self._end(False)
        else:
            target.run(partial(deliver, target))

    def _opened(self, target: Process) -> None:
        self._receiver = target.driver.receive_snapshot(self._message)
        if self._receiver is None:
            self._end(False)
        else:
            self._sender.run(self._next)

    def _next(self) -> None:
        if self._ended:
            return
        chunk = next(self._chunks, None)
        receiver = self._receiver
        assert receiver is not None
        if chunk is None:
            self._carry(lambda target: target.snapshot_executor.submit(receiver.commit, self._committed))
        else:
            self._carry(
                lambda target: target.snapshot_executor.submit(partial(receiver.write, chunk), self._written),
            )

    def _written(self, result: Exception | None) -> None:
        if result is None:
            self._sender.run(self._next)
        else:
            self._end(False)

    def _committed(self, result: Exception | None) -> None:
        assert self._target is not None
        if result is None:
            self._network.world.note("snapshot received", self._message.to_id % 1000)
            self._target.driver.install_snapshot(self._message)
            self._receiver = None
        self._end(result is None)

    def _end(self, arrived: bool) -> None:
        """Tell the sender, once, and clean up after a broken stream."""
        if self._ended:
            return
        self._ended = True
        for forget in self._forget:
            forget()
        receiver, self._receiver = self._receiver, None
        target = self._target
        if receiver is not None and target is not None:
            target.run(lambda: target.snapshot_executor.submit(receiver.abort, lambda result: None))
        self._sender.run(partial(self._done, arrived))
