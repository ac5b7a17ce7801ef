"""A second member that can be cut off from its cluster, as far as its clients can tell.

It serves the real member's store. When it is cut off, it still accepts connections and answers pings. At first its
calls hang and its streams are silent, although some writes still take effect. Once it has noticed, it ends them and
rejects new ones. The cluster simulation checks that real members behave like this.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial
from typing import Any

from kvserver.errors import KvError, NoLeaderError, TimeoutConnectionLostError
from kvserver.wire.handlers import RequestHead, Responder, ServerStream, StreamHandler, StreamMethod, UnaryMethod
from tests.campaigns.engine_model.world import World

NOTICE_SECONDS = 3.0
"""How long a member takes at most to notice that it cannot keep up."""

_OUTPUTS = frozenset({"respond", "respond_in_parts", "fail", "send", "send_alike", "send_in_parts"})


class _Mutable:
    """A responder or a stream whose output can be discarded."""

    def __init__(self, inner: object, *, is_muted: bool = False) -> None:
        self._inner = inner
        self.is_muted = is_muted

    def __getattr__(self, name: str) -> Any:
        if self.is_muted and name in _OUTPUTS:
            return lambda *_: None
        return getattr(self._inner, name)


class _Stream:
    """Stands between a streaming call and its real handler."""

    def __init__(self, stream: ServerStream, method: StreamMethod, *, is_muted: bool) -> None:
        self._stream = stream
        self.output: Any = _Mutable(stream, is_muted=is_muted)
        self._handler = method.factory(self.output)

    def on_message(self, message: bytes) -> None:
        if not self.output.is_muted:
            self._handler.on_message(message)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._handler, name)

    def end(self, error: KvError) -> None:
        if not self._stream.closed:
            self._stream.finish(error.code, error.message)
            self._handler.on_closed()


class Follower:
    """Wraps the real member's methods.

    Attributes:
        methods: What its server offers.
    """

    def __init__(self, world: World, methods: Mapping[bytes, UnaryMethod | StreamMethod]) -> None:
        self._world = world
        self._is_cut_off = False
        self._has_noticed = False
        self._hanging: list[tuple[Responder, int]] = []
        self._streams: list[_Stream] = []
        self.methods = {path: self._wrap(method) for path, method in methods.items()}

    def _wrap(self, method: UnaryMethod | StreamMethod) -> UnaryMethod | StreamMethod:
        if isinstance(method, UnaryMethod):
            return UnaryMethod(partial(self._call, method))
        return StreamMethod(partial(self._open, method), endless=method.endless, urgent=method.urgent)

    def _call(self, method: UnaryMethod, responder: Responder, stream_id: int, head: RequestHead, body: bytes) -> None:
        if not self._is_cut_off or b"hasleader" not in head.metadata:
            method.handler(responder, stream_id, head, body)
        elif self._has_noticed:
            responder.fail(stream_id, NoLeaderError.code, NoLeaderError.message)
        else:
            self._hanging.append((responder, stream_id))
            # Sometimes apply the request without responding, as when a member with a full disk still forwards writes.
            if self._world.rng.random() < 0.5:
                method.handler(_Mutable(responder, is_muted=True), stream_id, head, body)

    def _open(self, method: StreamMethod, stream: ServerStream) -> StreamHandler:
        opened = _Stream(stream, method, is_muted=self._is_cut_off)
        if self._has_noticed:
            opened.end(NoLeaderError())
        else:
            self._streams.append(opened)
        return opened

    async def cut_off(self, seconds: float) -> None:
        """Cut it off, unless it already is. It recovers ``seconds`` after it has noticed. Run on the member's loop."""
        if self._is_cut_off:
            return
        self._is_cut_off = True
        for stream in self._streams:
            stream.output.is_muted = True
        await asyncio.sleep(NOTICE_SECONDS)
        self._has_noticed = True
        while self._streams:
            self._streams.pop().end(NoLeaderError())
        for responder, stream_id in self._hanging:
            responder.fail(stream_id, TimeoutConnectionLostError.code, TimeoutConnectionLostError.message)
        self._hanging = []
        await asyncio.sleep(seconds)
        self._is_cut_off = False
        self._has_noticed = False
