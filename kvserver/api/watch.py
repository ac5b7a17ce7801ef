"""The Watch service: one bidirectional stream multiplexes any number of watchers.

A request creates a watcher, cancels one, or asks for progress. Responses are sent in request order.
The watchable store delivers serialized events, always as whole revisions. This module assembles them into
``WatchResponse`` messages from bytes that all watchers of a revision share::

    [prefix] header  watch_id  events        shared: header + events, by the identity of the list of events
             0x0a..  0x10..    0x5a.. 0x5a..

Backpressure: a stream whose send buffer is above the high-water mark accepts no events (``deliver`` returns False)
until the buffer drains. Control responses are still sent: the client causes them, and the connection bounds them.
While the response budget is tight, any unsent data counts as a full buffer, and a large response waits for room.

Fragments: if a watcher enables them, a response above the maximum request size is split, and all parts but the last
have ``fragment`` set. Other watchers get the response whole.

Large responses are not copied per watcher: all send buffers reference the same bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from google.protobuf.message import DecodeError

from kvserver import limits
from kvserver.api.calls import decode_error, internal_error
from kvserver.api.streams import StreamCall, checked
from kvserver.errors import Code, KvError
from kvserver.limits import RESPONSE_SMALL_BYTES
from kvserver.mvcc import WatchError
from kvserver.node.service import NodeService
from kvserver.proto.conventions import EVERY_KEY, INVALID_WATCH_ID, varint
from kvserver.proto.rpc_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from kvserver.response_budget import Charge
from kvserver.wire.server import ServerStream, StreamMethod

PREFIX = b"/etcdserverpb.Watch/"

_CREATED = b"\x18\x01"
_FRAGMENT = b"\x38\x01"

_parse = WatchRequest.FromString


COPIED_BYTES_MAX = 16 * 1024
"""Responses up to this size are joined into one buffer, because they fit in one HTTP/2 frame."""


class SharedEvents:
    """A per-server cache of the response bytes shared by all watchers of one list of events.

    It keeps a reference to the list, so that the list's identity cannot be reused.
    """

    __slots__ = ("events", "header", "joined", "parts", "revision", "size")

    def __init__(self) -> None:
        self.events: list[bytes] | None = None
        self.revision = -1
        self.header = b""
        self.joined = b""
        """The events as one buffer; empty if they are too large."""
        self.parts: list[bytes] = []
        """The events as a few buffers."""
        self.size = 0

    def fill(self, header: bytes, revision: int, events: list[bytes]) -> None:
        """Cache a list of events delivered at ``revision``."""
        self.events = events
        self.revision = revision
        self.header = header
        self.size = len(header) + sum(map(len, events))
        self.joined = b"".join(events) if self.size <= limits.RESPONSE_PART_BYTES else b""
        # Send a small batch as one joined buffer. Send a large batch as the original list of buffers, to avoid a copy.
        # (The buffers of a very large batch already hold several events each, because the store has joined them.)
        self.parts = [self.joined] if self.joined else events


class WatchCall(StreamCall):
    """One watch stream: the handler of its requests and the sink of its watchers' events."""

    __slots__ = ("_fragmenting", "_high_water_bytes", "_id_fields", "_node", "_room", "_shared", "_stopped", "_watches")

    def __init__(self, node: NodeService, shared: SharedEvents, stream: ServerStream) -> None:
        super().__init__(stream)
        self._node = node
        self._shared = shared
        self._id_fields: dict[int, bytes] = {}
        self._fragmenting: set[int] = set()
        self._high_water_bytes = stream.conn.limits.high_water_bytes
        self._stopped = False
        self._room: Charge | None = None
        """The room for the next delivery: awaited while its size is 0, and then reserved."""
        self._watches = node.watch_stream(self)

    # -- requests -----------------------------------------------------------------------------------------------------

    def on_message(self, message: bytes, /) -> None:
        try:
            request = _parse(message)
        except DecodeError as error:
            self.end(decode_error(error, streaming=True))
            return
        try:
            kind = request.WhichOneof("request_union")
            if kind == "create_request":
                self._create(request.create_request)
            elif kind == "cancel_request":
                self._cancel(request.cancel_request.watch_id)
            elif kind == "progress_request":
                self._watches.request_progress()
        except Exception:
            self.end(internal_error("Watch"))

    def on_closed(self) -> None:
        if not self._stopped:
            self._stopped = True
            self._release_room()
            self._watches.close()

    def on_drained(self) -> None:
        if not self._stopped:
            self._watches.resume()

    def end(self, error: KvError) -> None:
        super().end(error)
        self.on_closed()

    def reject(self, error: KvError) -> None:
        """Reject an unauthorized request to create a watcher."""
        self._control(
            WatchResponse(watch_id=INVALID_WATCH_ID, created=True, canceled=True, cancel_reason=_as_status(error))
        )

    def reauthorize(self, check: Callable[[object], None]) -> None:
        """Cancel the watchers on keys that the client may no longer read. etcd keeps delivering to them."""
        for watcher in list(self._watches.watchers.values()):
            end = EVERY_KEY if watcher.end is None else watcher.end
            try:
                check(WatchRequest(create_request=WatchCreateRequest(key=watcher.key, range_end=end)))
            except KvError as error:
                self._watches.cancel(watcher.watch_id)
                self._forget(watcher.watch_id)
                reason = _as_status(error)
                self._control(WatchResponse(watch_id=watcher.watch_id, canceled=True, cancel_reason=reason))

    def _create(self, request: WatchCreateRequest) -> None:
        try:
            if len(self._id_fields) >= limits.WATCHERS_PER_STREAM_MAX:
                raise WatchError(f"kvserver: more than {limits.WATCHERS_PER_STREAM_MAX} watchers on one stream")
            watch_id, _ = self._watches.watch(
                request.key,
                request.range_end,
                request.start_revision,
                watch_id=request.watch_id,
                filters=request.filters[:],
                prev_kv=request.prev_kv,
                progress_notify=request.progress_notify,
            )
        except WatchError as error:
            self._control(
                WatchResponse(watch_id=INVALID_WATCH_ID, created=True, canceled=True, cancel_reason=error.message)
            )
            return
        id_field = b"\x10" + varint(watch_id & 0xFFFF_FFFF_FFFF_FFFF) if watch_id else b""
        self._id_fields[watch_id] = id_field
        if request.fragment:
            self._fragmenting.add(watch_id)
        self.stream.send(self._node.header_bytes() + id_field + _CREATED)

    def _cancel(self, watch_id: int) -> None:
        if self._watches.cancel(watch_id):
            self._forget(watch_id)
            self._control(WatchResponse(watch_id=watch_id, canceled=True))
            # If no watcher is left, stop waiting for memory for the next delivery.
            if self._room is not None and not self._id_fields:
                self._release_room()
                self.on_drained()

    def _forget(self, watch_id: int) -> None:
        self._id_fields.pop(watch_id, None)
        self._fragmenting.discard(watch_id)
        if self._room is not None and self._room.size:
            # Release the memory that is reserved for the next delivery, because it may have been meant for this
            # watcher.
            self._release_room()

    def _control(self, response: WatchResponse, revision: int | None = None) -> None:
        response.header.CopyFrom(self._node.response_header(revision))
        self.stream.send(response.SerializeToString())

    # -- watch sink ---------------------------------------------------------------------------------------------------

    def deliver(self, watch_ids: Sequence[int], revision: int, events: list[bytes]) -> bool:
        """Send the events of whole revisions to the given watchers; return False if the send buffer is full.

        Hot: called once per stream and revision (benchmark ``watch fan-out``).
        """
        try:
            return self._send(watch_ids, revision, events)
        except Exception:
            # An unexpected error ends only this stream. If it propagated into the engine, it would stop the member.
            self.end(internal_error("Watch"))
            return True

    def _send(self, watch_ids: Sequence[int], revision: int, events: list[bytes]) -> bool:
        stream = self.stream
        if stream.buffered_bytes > self._high_water_bytes:
            return False
        shared = self._shared
        if shared.events is not events or shared.revision != revision:
            shared.fill(self._node.header_bytes(revision), revision, events)
        size = shared.size * len(watch_ids)
        needs_budget = size > RESPONSE_SMALL_BYTES or stream.buffered_bytes or self._room
        if needs_budget and not self._take_room(size):
            return False
        fields = self._id_fields
        if shared.size <= COPIED_BYTES_MAX and not self._fragmenting:
            if len(watch_ids) == 1:
                stream.send(shared.header + fields[watch_ids[0]] + shared.joined)
            else:
                stream.send_alike(shared.header, [fields[watch_id] for watch_id in watch_ids], shared.joined)
            return True
        for watch_id in watch_ids:
            head = shared.header + fields[watch_id]
            if watch_id in self._fragmenting and shared.size + len(fields[watch_id]) >= self._node.request_bytes_max:
                self._send_fragments(head, events)
            elif shared.size > COPIED_BYTES_MAX:
                stream.send_in_parts(head, *shared.parts)
            else:
                stream.send(head + shared.joined)
        return True

    def _take_room(self, size: int) -> bool:
        """Return whether the response budget admits a delivery. If not, arrange for the watchers to resume."""
        budget = self._node.responses
        if self._room is not None:
            is_reserved = self._room.size > 0
            if is_reserved:
                self._release_room()
            return is_reserved
        if self.stream.buffered_bytes and budget.is_tight:
            self.stream.notify_when_drained()
            return False
        if size <= RESPONSE_SMALL_BYTES or budget.has_room(size):
            return True
        # The budget has no room, so queue a reservation. The next delivery normally releases the reservation, but no
        # delivery follows if the watchers are cancelled during the wait. For that case, pass `_release_room`, which
        # lets the budget evict the reservation.
        self._room = Charge(budget, self._release_room)
        # Reserve enough for a full-size response, because more events may arrive during the wait.
        self._room.wait(max(size, limits.WATCH_RESPONSE_BYTES_MAX), self._admitted)
        return False

    def _admitted(self, error: KvError | None) -> None:
        if error is not None:
            # Ignore the error, because a watch never fails for lack of memory. Its next delivery simply waits for
            # memory again.
            self._release_room()
        self.on_drained()

    def _release_room(self) -> None:
        if self._room is not None:
            self._room.release()
            self._room = None

    def _send_fragments(self, head: bytes, events: list[bytes]) -> None:
        """Send events as fragments. An event is never split, and each fragment has at least one."""
        bytes_max = self._node.request_bytes_max
        room = bytes_max - len(head) - len(_FRAGMENT)
        if any(len(piece) >= room for piece in events):
            events = [event for piece in events for event in (_split_events(piece) if len(piece) >= room else (piece,))]
        start = 0
        while start < len(events):
            size = len(events[start])
            end = start + 1
            while end < len(events) and size + len(events[end]) < room:
                size += len(events[end])
                end += 1
            more = _FRAGMENT if end < len(events) else b""
            self.stream.send_in_parts(head + more, *events[start:end])
            start = end

    def cancelled(self, watch_id: int, compact_revision: int, reason: str) -> None:
        """Notify the client that a watcher was cancelled by a compaction. The header has no revision."""
        self._forget(watch_id)
        self._control(
            WatchResponse(watch_id=watch_id, canceled=True, compact_revision=compact_revision, cancel_reason=reason), 0
        )

    def progress(self, watch_id: int, revision: int) -> None:
        """Notify the client that all events up to ``revision`` were queued before this response."""
        self._control(WatchResponse(watch_id=watch_id), revision)


def _split_events(piece: bytes) -> Iterator[bytes]:
    r"""Split a buffer into its serialized events.

    >>> list(_split_events(b"\x5a\x01a\x5a\x02bc"))
    [b'Z\x01a', b'Z\x02bc']
    """
    start = 0
    while start < len(piece):
        end = start + 1
        length = 0
        shift = 0
        more = True
        while more:
            length |= (piece[end] & 0x7F) << shift
            more = piece[end] > 0x7F
            shift += 7
            end += 1
        yield piece[start : end + length]
        start = end + length


def _as_status(error: KvError) -> str:
    """Format an error as grpc-go does, which is what etcd sends as the cancel reason.

    >>> from kvserver.errors import PermissionDeniedError
    >>> _as_status(PermissionDeniedError())
    'rpc error: code = PermissionDenied desc = etcdserver: permission denied'
    """
    return f"rpc error: code = {Code(error.code).name.title().replace('_', '')} desc = {error.message}"


def methods(node: NodeService) -> dict[bytes, StreamMethod]:
    """Return the service's methods by path."""
    shared = SharedEvents()
    return {
        PREFIX + b"Watch": StreamMethod(checked(node, lambda stream: WatchCall(node, shared, stream)), endless=True)
    }
