"""Watches that survive reconnects: each resumes after its last event, without gaps or duplicates.

One stream carries all of a command's watches. If it breaks, it is reopened and each watch is recreated from its next
revision. A watch that the server cancels stays cancelled, unless it only needs a fresh token.
"""

from __future__ import annotations

from collections import deque

from kvserver.errors import Code, InvalidAuthTokenError, PermissionDeniedError
from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.proto.conventions import INVALID_WATCH_ID
from recipes.ctl.core.transport import CANCELLED_TEXT, CallError, Client, Stream


class Watch:
    """One watch.

    Args:
        request: The create request.
    """

    __slots__ = ("cancelled", "next_revision", "request", "responses")

    def __init__(self, request: rpc_pb2.WatchCreateRequest) -> None:
        self.request = request
        self.next_revision = request.start_revision
        self.cancelled = False
        self.responses: deque[rpc_pb2.WatchResponse] = deque()
        """Unread responses, excluding creation acknowledgements."""


class ResumingWatches:
    """All watches of a command, on one stream.

    Args:
        client: The client.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._stream: Stream | None = None
        self._creating: deque[Watch] = deque()
        self._by_id: dict[int, Watch] = {}
        self._watches: list[Watch] = []
        self._denied: set[Watch] = set()

    def add(self, request: rpc_pb2.WatchCreateRequest) -> Watch:
        """Start a watch."""
        watch = Watch(request)
        self._watches.append(watch)
        if self._stream is not None and not self._stream.ended:
            self._create(self._stream, watch)
        return watch

    def request_progress(self) -> None:
        """Request a progress notification for all watches."""
        self._open().send(rpc_pb2.WatchRequest(progress_request=rpc_pb2.WatchProgressRequest()))

    def pump(self) -> None:
        """Process received messages, opening or reopening the stream if necessary.

        Raises:
            CallError: The server rejected the stream.
        """
        stream = self._stream
        if stream is None:
            if self._watches:
                self._open()
            return
        while stream.messages:
            message = stream.messages.popleft()
            stream.grant()
            response = rpc_pb2.WatchResponse.FromString(message)
            if response.canceled and self._log_in_again(response.cancel_reason):
                stream.cancel()
                break
            self._take(response)
        if stream.ended:
            error = stream.error
            if error is not None and error.sent and not self._client.recover(error.code, error.message):
                raise CallError(error.code, error.message)
            self._stream = None
            self._client.backoff()
            if any(not watch.cancelled for watch in self._watches):
                self._open()

    def _log_in_again(self, reason: str) -> bool:
        """Refresh the token if a watch's rejection calls for it. Return whether to retry the watch."""
        if reason.endswith(PermissionDeniedError.message) and self._creating and self._creating[0] not in self._denied:
            self._denied.add(self._creating[0])
            # Treat a watch's first denial as an invalid token, so that the client logs in again. etcd 3.5.1 reports an
            # invalid token as "permission denied".
            reason = InvalidAuthTokenError.message
        return self._client.log_in_again(reason)

    def close(self) -> None:
        """Cancel all watches."""
        if self._stream is not None:
            self._stream.cancel()

    def _open(self) -> Stream:
        if self._stream is None:
            self._creating.clear()
            self._by_id.clear()
            stream = self._stream = self._client.stream("Watch/Watch")
            for watch in self._watches:
                if not watch.cancelled:
                    self._create(stream, watch)
        return self._stream

    def _create(self, stream: Stream, watch: Watch) -> None:
        request = rpc_pb2.WatchCreateRequest()
        request.CopyFrom(watch.request)
        request.start_revision = watch.next_revision
        self._creating.append(watch)
        stream.send(rpc_pb2.WatchRequest(create_request=request))

    def _take(self, response: rpc_pb2.WatchResponse) -> None:
        if response.created and self._creating:
            watch = self._creating.popleft()
            if response.canceled:
                self._cancel(watch, response)
                return
            self._by_id[response.watch_id] = watch
            self._denied.discard(watch)
            if not watch.next_revision:
                watch.next_revision = response.header.revision + 1
            return
        if response.watch_id == INVALID_WATCH_ID:
            for watch in self._by_id.values():
                watch.responses.append(response)
            return
        found = self._by_id.get(response.watch_id)
        if found is None:
            return
        if response.canceled:
            del self._by_id[response.watch_id]
            self._cancel(found, response)
            return
        if response.events:
            found.next_revision = response.events[-1].kv.mod_revision + 1
        else:
            found.next_revision = max(found.next_revision, response.header.revision + 1)
        found.responses.append(response)

    @staticmethod
    def _cancel(watch: Watch, response: rpc_pb2.WatchResponse) -> None:
        watch.cancelled = True
        watch.responses.append(response)


def cancel_text(response: rpc_pb2.WatchResponse) -> str:
    """Return the reason why the server cancelled a watch, in etcdctl's wording."""
    if response.compact_revision:
        return "etcdserver: mvcc: required revision has been compacted"
    return response.cancel_reason or "etcdserver: mvcc: required revision is a future revision"


def next_events(client: Client, request: rpc_pb2.WatchCreateRequest) -> list[kv_pb2.Event]:
    """Create a watch and return its next events.

    Raises:
        CallError: The watch failed, or the user interrupted it.
    """
    watcher = ResumingWatches(client)
    watch = watcher.add(request)

    def has_responses() -> bool:
        watcher.pump()
        return bool(watch.responses) or client.interrupted

    try:
        while True:
            client.wait(has_responses)
            if client.interrupted:
                raise CallError(Code.CANCELLED, CANCELLED_TEXT)
            response = watch.responses.popleft()
            if response.canceled:
                raise CallError(Code.OUT_OF_RANGE, cancel_text(response))
            if response.events:
                return list(response.events)
    finally:
        watcher.close()
