"""One member's peer network: the peer port, and the outgoing and incoming connection of each peer.

    network = Network(config.peer_listen_urls, clock=clock, rng=rng)
    network.bind()                          # binds the ports, but does not accept yet
    network.start(identity, receiver, ...)  # accepts connections, and dials the peers given to ``set_peers``
    await network.stop()

Implements :class:`kvserver.node.core.transport.Transport`. Each member opens a main and an urgent connection to every
other (``outgoing``), which carry its own messages and requests. Snapshots use separate connections. An unknown member
may connect if this member has not applied the membership change yet. It is dialled back at the peer URLs that it
advertises, because otherwise it could never bring this member up to date.

The handshake also detects copied disks. It carries the state that the callee has acknowledged, and the callee is fenced
if it now has less. Its process id ensures that all connections lead to the same process (``clone_detector``).
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import socket
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from tornado.iostream import IOStream, StreamClosedError

from kvserver import limits
from kvserver.errors import KvError
from kvserver.metrics import Value
from kvserver.node.core import leader_calls
from kvserver.node.core.transport import Done, NotSentError, Receiver, Result, whole
from kvserver.peer import codec, snapshots
from kvserver.peer.clone_detector import Verdict
from kvserver.peer.codec import MessageEncoder, PeerProtocolError
from kvserver.peer.connection import PeerConnection
from kvserver.peer.dial import UnreachableError, Upgraded, take_socket, upgrade
from kvserver.peer.identity import DUPLICATE, RETRY, SNAPSHOTS_PATH, Caller, Identity, RefusedError
from kvserver.peer.outgoing import Outgoing
from kvserver.peer.port import Pages, PeerPort, PortHandlers
from kvserver.raft import Message, MessageType
from kvserver.security.credentials import Credentials
from kvserver.security.settings import TlsSettings
from kvserver.system.runtime import Clock, Rng
from kvserver.web.listener import Handover

log = logging.getLogger(__name__)

_URGENT_CALLS = frozenset({leader_calls.LEASE_KEEP_ALIVE, leader_calls.LEASE_KEEP_ALIVE_BATCH})
_URGENT_MESSAGES = frozenset(
    {
        MessageType.APPEND_RESPONSE,
        MessageType.HEARTBEAT_RESPONSE,
        MessageType.READ_INDEX,
        MessageType.READ_INDEX_RESPONSE,
    }
)


def _is_urgent(message: Message) -> bool:
    """Return whether a message may overtake entries. Periodic heartbeats may not: they pace the retransmissions."""
    starts_read_round = message.force and message.type is MessageType.HEARTBEAT
    return starts_read_round or message.type in _URGENT_MESSAGES


class Network:
    """The connections between this member and its peers: Raft messages, requests, responses and snapshots.

    Args:
        listen_urls: the peer URLs to listen on.
        credentials: the peer TLS credentials. By default, peers are verified against the system's CAs.
        clock: the monotonic clock.
        rng: the source of reconnect jitter.
        reuse_port: whether to set SO_REUSEPORT.
        join: handles connections from machines with a join token.
    """

    def __init__(
        self,
        listen_urls: tuple[str, ...],
        *,
        clock: Clock,
        rng: Rng,
        credentials: Credentials | None = None,
        reuse_port: bool = False,
        join: Handover | None = None,
    ) -> None:
        self._credentials = credentials or Credentials(TlsSettings(flags="peer-"), connects=True)
        self._port = PeerPort(listen_urls, self._credentials, reuse_port=reuse_port, join=join)
        self._clock = clock
        self._rng = rng
        self._identity: Identity | None = None
        self._receiver: Receiver | None = None
        self._is_removed: Callable[[int], bool] = lambda member_id: False
        self._on_removed: Callable[[], None] = lambda: None
        self._named: dict[int, tuple[str, ...]] = {}
        self._outgoing: dict[int, Outgoing] = {}
        self._incoming: dict[tuple[int, bool], _Incoming] = {}
        """By member id, and whether the connection is the urgent one."""
        self._releases: dict[int, str] = {}
        self._received_before: dict[int, int] = {}
        self._broken_before: dict[int, int] = {}
        self._encoder = MessageEncoder()
        self._unreachable: set[int] = set()
        self._commit_updates: dict[int, Message] = {}
        self._updates_due = 0.0
        self._updates_timer: asyncio.TimerHandle | None = None
        self._snapshots: set[asyncio.Task[None]] = set()
        self._disk: ThreadPoolExecutor | None = None
        self._pinger: asyncio.TimerHandle | None = None
        self._loop = asyncio.get_running_loop()

    # -- lifecycle ------------------------------------------------------------------------------------------------

    @property
    def urls(self) -> tuple[str, ...]:
        """The listen URLs, with port 0 replaced by the bound port."""
        return self._port.urls

    def bind(self) -> None:
        """Bind the ports.

        Raises:
            ListenError: a URL cannot be bound.
        """
        self._port.bind()

    def start(
        self,
        identity: Identity,
        receiver: Receiver,
        pages: Pages,
        *,
        is_removed: Callable[[int], bool] = lambda member_id: False,
        on_removed: Callable[[], None] = lambda: None,
    ) -> None:
        """Start accepting connections and dialling peers.

        Args:
            identity: this member's identity.
            receiver: handles incoming messages, requests and snapshots.
            pages: the public HTTP endpoints of the peer port.
            is_removed: returns whether a member was removed from the cluster.
            on_removed: called when a peer reports that this member was removed.
        """
        # The process ID does not come from the injected random generator, because two processes may use the same seed.
        self._identity = identity = identity._replace(process_id=secrets.token_hex(8))
        self._receiver = receiver
        self._is_removed = is_removed
        self._on_removed = on_removed
        self._disk = ThreadPoolExecutor(1, thread_name_prefix="kvserver-received-snapshot")
        urgent = partial(self._listen, is_urgent=True)
        handlers = PortHandlers(identity, is_removed, self._admit, self._accept, self._accept_snapshot, pages, urgent)
        self._port.start(handlers)
        self._pinger = self._loop.call_later(limits.PEER_PING_SECONDS, self._ping)
        self._connect()

    async def stop(self) -> None:
        """Close all connections. Safe to call if the network was never started."""
        if self._pinger is not None:
            self._pinger.cancel()
        for outgoing in self._outgoing.values():
            outgoing.close()
        for incoming in list(self._incoming.values()):
            incoming.close("this member is stopping")
        self._named = {}
        self._outgoing.clear()
        tasks = list(self._snapshots)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._port.stop()
        if self._disk is not None:
            await self._loop.run_in_executor(None, self._disk.shutdown)

    # -- Transport ------------------------------------------------------------------------------------------------

    def set_peers(self, peers: Mapping[int, tuple[str, ...]]) -> None:
        """Set the peers; see ``Transport``."""
        for member_id in list(self._outgoing):
            # Keep a peer known only from its incoming connection: the change that adds it may not be applied yet.
            if member_id not in peers and (member_id in self._named or self._is_removed(member_id)):
                self._outgoing.pop(member_id).close()
        self._named = dict(peers)
        for (member_id, _), incoming in list(self._incoming.items()):
            if self._is_removed(member_id):
                # Close the removed member's connection. It will redial, and the 410 Gone response then tells it that it
                # was removed.
                incoming.close("removed from the cluster")
        if self._identity is not None:
            self._connect()

    def send(self, messages: Sequence[Message]) -> None:
        """Send Raft messages immediately; see ``Transport``."""
        if self._commit_updates:
            for message in messages:
                if message.type is MessageType.APPEND:
                    # This append carries the commit index too, so a pending commit update is no longer needed.
                    self._commit_updates.pop(message.to_id, None)
        encode = self._encoder.encode
        if len(messages) == 1:
            message = messages[0]
            self._write(message.to_id, encode(message), _is_urgent(message))
            return
        frames: dict[tuple[int, bool], list[bytes]] = {}
        for message in messages:
            frames.setdefault((message.to_id, _is_urgent(message)), []).append(encode(message))
        for (member_id, is_urgent), ours in frames.items():
            self._write(member_id, b"".join(ours), is_urgent)

    def send_soon(self, messages: Sequence[Message]) -> None:
        """Send commit updates after a short delay, unless another append supersedes them; see ``Transport``."""
        if not self._commit_updates:
            self._updates_due = self._loop.time() + limits.PEER_COMMIT_NOTIFY_SECONDS
            if self._updates_timer is None:
                self._updates_timer = self._loop.call_at(self._updates_due, self._send_commit_updates)
        for message in messages:
            self._commit_updates[message.to_id] = message

    def _send_commit_updates(self) -> None:
        self._updates_timer = None
        # The updates that this timer was set for have been superseded, and the current ones are not due yet, so set the
        # timer again.
        if self._commit_updates and self._loop.time() < self._updates_due:
            self._updates_timer = self._loop.call_at(self._updates_due, self._send_commit_updates)
            return
        updates, self._commit_updates = self._commit_updates, {}
        if updates:
            self.send(list(updates.values()))

    def send_snapshot(self, message: Message, chunks: Iterator[bytes], done: Callable[[bool], None]) -> None:
        """Stream a snapshot on a separate connection; see ``Transport``."""
        self._keep(self._send_snapshot(message, chunks, done))

    def call(self, member_id: int, kind: int, payload: bytes, done: Done) -> None:
        """Send a request to a peer; see ``Transport``."""
        outgoing = self._outgoing.get(member_id)
        if outgoing is None:
            done(NotSentError())
        else:
            outgoing.call(kind, payload, done, kind in _URGENT_CALLS)

    def try_also(self, member_id: int, urls: tuple[str, ...]) -> None:
        """Also dial a disconnected peer at the URLs that it advertises."""
        if (outgoing := self._outgoing.get(member_id)) is not None:
            outgoing.try_also(urls)
            outgoing.redial_now()

    def release_of(self, member_id: int) -> str:
        """Return the release that a peer ran when it last connected, or an empty string if it never connected."""
        return self._releases.get(member_id, "")

    # -- outgoing -------------------------------------------------------------------------------------------------

    def _write(self, member_id: int, frames: bytes, is_urgent: bool) -> None:
        outgoing = self._outgoing.get(member_id)
        if outgoing is not None and outgoing.write(frames, is_urgent):
            return
        if not self._unreachable:
            # Report this later, because the engine is calling this method in the middle of its own work.
            self._loop.call_soon(self._report_unreachable)
        self._unreachable.add(member_id)

    def _report_unreachable(self) -> None:
        lost, self._unreachable = self._unreachable, set()
        if self._receiver is not None and self._pinger is not None:
            for member_id in sorted(lost):
                self._receiver.unreachable(member_id)

    def _connect(self) -> None:
        """Dial every configured peer, at its new URLs if they changed."""
        for member_id, urls in self._named.items():
            self._reach(member_id, urls)

    def _reach(self, member_id: int, urls: tuple[str, ...]) -> None:
        assert self._receiver is not None
        known = self._outgoing.get(member_id)
        if known is not None:
            if known.urls != urls:
                known.move(urls)
            return

        def connected() -> None:
            for (from_id, _), incoming in self._incoming.items():
                if from_id == member_id and self._judge(member_id, incoming.process_id) is not Verdict.ADMIT:
                    # Close a connection that may be from a clone. The clone then redials, and `_admit` rejects it with
                    # an explanation.
                    incoming.close("another process responds at the member's address")

        def gone() -> None:
            if self._receiver is not None:
                self._receiver.gone(member_id)

        self._outgoing[member_id] = Outgoing(
            member_id,
            urls,
            dial=partial(self._upgrade, member_id),
            clock=self._clock,
            rng=self._rng,
            on_removed=self._on_removed,
            on_gone=gone,
            on_duplicate=self._receiver.fence,
            on_connected=connected,
        )

    async def _upgrade(self, member_id: int, url: str, path: str) -> Upgraded:
        assert self._identity is not None
        assert self._receiver is not None
        headers = self._identity.headers(member_id, self._receiver.acknowledged_by(member_id))
        return await upgrade(url, path, headers, self._credentials)

    def _ping(self) -> None:
        self._pinger = self._loop.call_later(limits.PEER_PING_SECONDS, self._ping)
        for outgoing in self._outgoing.values():
            outgoing.ping()
        for incoming in list(self._incoming.values()):
            incoming.check()

    async def _send_snapshot(self, message: Message, chunks: Iterator[bytes], done: Callable[[bool], None]) -> None:
        member_id = message.to_id
        stream: IOStream | None = None
        arrived = False
        try:
            outgoing = self._outgoing.get(member_id)
            if outgoing is None:
                raise UnreachableError(f"no connection to member {member_id:x}")
            stream, _ = await self._upgrade(member_id, outgoing.url, SNAPSHOTS_PATH)
            size = await snapshots.send(stream, message, chunks)
            arrived = True
            log.info("sent the snapshot to member %x, %d bytes", member_id, size)
        except (
            UnreachableError,
            RefusedError,
            snapshots.SnapshotRefusedError,
            StreamClosedError,
            TimeoutError,
            PeerProtocolError,
        ) as error:
            log.warning("failed to send the snapshot to member %x: %s", member_id, error or type(error).__name__)
        finally:
            if stream is not None:
                stream.close()
            done(arrived)

    # -- incoming -------------------------------------------------------------------------------------------------

    def _judge(self, member_id: int, process_id: str) -> Verdict:
        outgoing = self._outgoing.get(member_id)
        return Verdict.ADMIT if outgoing is None else outgoing.incumbent.judge(process_id, self._clock.monotonic())

    def _admit(self, caller: Caller) -> None:
        """Check that the caller is not a clone, and that this member was not rolled back."""
        assert self._receiver is not None
        member_id = caller.member_id
        verdict = self._judge(member_id, caller.process_id)
        if verdict is Verdict.RETRY:
            raise RefusedError(RETRY, f"still connected to another process of member {member_id:x}")
        if verdict is Verdict.DUPLICATE:
            raise RefusedError(
                DUPLICATE,
                f"two members run with the ID {member_id:x}: the data directory was cloned, and the one at "
                f"{self._outgoing[member_id].url} remains the member",
            )
        # Check the caller's acknowledged entries for a rollback of this member's disk. This must come after the clone
        # check: a cloned caller may report acknowledgements from a clone of this member, which would look like a
        # rollback.
        self._receiver.check_acknowledged(member_id, caller.acknowledged)

    def _accept(self, caller: Caller, stream: IOStream) -> None:
        member_id = caller.member_id
        self._releases[member_id] = caller.release
        self._listen(caller, stream, is_urgent=False)
        known = self._outgoing.get(member_id)
        self.try_also(member_id, caller.peer_urls)
        has_room = len(self._outgoing) < len(self._named) + limits.PEER_UNKNOWN_MAX
        if member_id not in self._named and caller.peer_urls and (known is not None or has_room):
            self._reach(member_id, caller.peer_urls)

    def _listen(self, caller: Caller, stream: IOStream, *, is_urgent: bool) -> None:
        """Receive a peer's messages and requests on a new connection, which replaces the previous one of its kind."""
        assert self._identity is not None
        assert self._receiver is not None
        member_id = caller.member_id
        key = (member_id, is_urgent)
        older = self._incoming.get(key)
        if older is not None:
            older.close("replaced by a newer connection")
        incoming: _Incoming

        def lost(reason: str) -> None:
            self._received_before[member_id] = self._received_before.get(member_id, 0) + incoming.bytes_received
            if self._incoming.get(key) is not incoming:
                return
            del self._incoming[key]
            if not is_urgent:
                self._broken_before[member_id] = self._broken_before.get(member_id, 0) + 1
                log.info("the connection from member %x ended: %s", member_id, reason)

        incoming = _Incoming(
            take_socket(stream),
            from_id=member_id,
            process_id=caller.process_id,
            to_id=self._identity.member_id,
            receiver=self._receiver,
            on_lost=lost,
        )
        self._incoming[key] = incoming

    def _accept_snapshot(self, caller: Caller, stream: IOStream) -> None:
        self._keep(self._receive_snapshot(caller, stream))

    async def _receive_snapshot(self, caller: Caller, stream: IOStream) -> None:
        assert self._identity is not None
        assert self._receiver is not None
        assert self._disk is not None
        try:
            await snapshots.receive(
                stream, caller.member_id, self._identity.member_id, receiver=self._receiver, disk=self._disk
            )
        except (StreamClosedError, TimeoutError, PeerProtocolError) as error:
            log.warning(
                "the snapshot transfer from member %x was interrupted: %s",
                caller.member_id,
                error or type(error).__name__,
            )
        except Exception:
            log.exception("failed to receive a snapshot from member %x", caller.member_id)
        finally:
            stream.close()

    def _keep(self, work: Coroutine[None, None, None]) -> None:
        task = self._loop.create_task(work)
        self._snapshots.add(task)
        task.add_done_callback(self._snapshots.discard)

    # -- metrics --------------------------------------------------------------------------------------------------

    def samples(self) -> Mapping[str, Value]:
        """Return the metrics of the network; a source for ``metrics.Metrics``."""
        own = f"{self._identity.member_id:x}" if self._identity is not None else ""
        received = dict(self._received_before)
        for (member_id, _), incoming in self._incoming.items():
            received[member_id] = received.get(member_id, 0) + incoming.bytes_received
        outgoing = {(f"{member_id:x}",): one for member_id, one in self._outgoing.items()}
        return {
            "etcd_network_peer_sent_bytes_total": {to: one.bytes_sent for to, one in outgoing.items()},
            "etcd_network_peer_received_bytes_total": {(f"{one:x}",): size for one, size in received.items()},
            "etcd_network_peer_sent_failures_total": {to: one.failures for to, one in outgoing.items()},
            "etcd_network_peer_received_failures_total": {
                (f"{one:x}",): number for one, number in self._broken_before.items()
            },
            "etcd_network_peer_round_trip_time_seconds": {to: one.round_trips for to, one in outgoing.items()},
            "etcd_network_known_peers": {(own, *to): 1.0 for to in ((own,), *outgoing)},
            "etcd_network_active_peers": {(own, *to): float(one.is_up) for to, one in outgoing.items()},
            "etcd_network_disconnected_peers_total": {(own, *to): one.losses for to, one in outgoing.items()},
        }


class _Incoming:
    """A connection that a peer opened to this member. Hot: see ``codec.MessageEncoder``.

    Args:
        sock: the connected socket.
        from_id: the peer's member id.
        process_id: the peer's process id.
        to_id: this member's id.
        receiver: handles the messages and requests.
        on_lost: called once with the reason the connection closed.
    """

    __slots__ = ("_connection", "_receiver", "_seen_bytes", "_silent_checks", "from_id", "process_id", "to_id")

    def __init__(
        self,
        sock: socket.socket,
        *,
        from_id: int,
        process_id: str,
        to_id: int,
        receiver: Receiver,
        on_lost: Callable[[str], None],
    ) -> None:
        self.from_id = from_id
        self.process_id = process_id
        self.to_id = to_id
        self._receiver = receiver
        self._seen_bytes = 0
        self._silent_checks = 0
        self._connection = PeerConnection(sock, self._take, on_lost)

    @property
    def bytes_received(self) -> int:
        return self._connection.bytes_received

    def check(self) -> None:
        """Close the connection if it has been idle for several checks. The peer pings once per check interval."""
        received = self._connection.bytes_received
        self._silent_checks = self._silent_checks + 1 if received == self._seen_bytes else 0
        self._seen_bytes = received
        if self._silent_checks > 2 * limits.PEER_PINGS_LOST_MAX:
            self.close("idle timeout")

    def close(self, reason: str) -> None:
        self._connection.close(reason)

    def _take(self, frames: Sequence[tuple[int, bytes]]) -> None:
        """Handle the frames of one read. Raft messages are delivered as one batch."""
        messages: list[Message] = []
        for kind, payload in frames:
            if kind == codec.MESSAGE:
                messages.append(codec.decode_message(payload, self.from_id, self.to_id))
            elif kind == codec.REQUEST:
                number, call_kind, argument = codec.decode_request(payload)
                self._receiver.answer(self.from_id, call_kind, argument, partial(self._respond, number, call_kind))
            elif kind == codec.PING:
                self._connection.post(codec.encode_frame(codec.PONG, payload))
            else:
                raise PeerProtocolError(f"unexpected frame of kind {kind}: expected a message or a request")
        if messages:
            self._receiver.step(messages)

    def _respond(self, number: int, call_kind: int, result: Result) -> None:
        connection = self._connection
        # If the connection has closed, the peer has already abandoned the request.
        if not connection.is_open:
            return
        if isinstance(result, KvError):
            connection.post(codec.encode_response(number, result))
        elif call_kind == leader_calls.PROPOSE:
            # The response to a proposal is not urgent, because the follower learns the outcome from the log.
            connection.post_later(codec.encode_response(number, whole(result)))
        else:
            connection.post(codec.encode_response(number, whole(result)))
