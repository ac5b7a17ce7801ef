"""Parses request header blocks into the method, metadata and timeout, or a reason to reject the call.

Clients repeat their header blocks, so parsed heads are cached by block bytes, and most calls find theirs directly in
:class:`HeadReader`'s ``blocks``. If the connection has an HTTP router, a request with neither a gRPC content type nor a
gRPC path gets an :class:`HttpHead`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TypeVar, overload

from kvserver.errors import Code
from kvserver.limits import WIRE_HEADER_BLOCK_CACHED_BYTES_MAX, WIRE_HEADER_BLOCKS_CACHED
from kvserver.wire.frames import ErrorCode
from kvserver.wire.handlers import HttpFactory, HttpRouter, UnaryHandler
from kvserver.wire.hpack_decoder import TIMEOUT, Field, HeaderDecoder
from kvserver.wire.limits import WireLimits
from kvserver.wire.messages import decode_binary, parse_timeout
from kvserver.wire.routes import Route, Routes

T = TypeVar("T")

_ROUND_TIMEOUTS = (b"S", b"0m")
"""The endings of timeouts that are likely to repeat."""


class Metadata(Mapping[bytes, bytes]):
    """Metadata by lower-case name. ``-bin`` values are decoded lazily; for a repeated name the first value wins."""

    __slots__ = ("_decoded", "_raw")

    def __init__(self, raw: dict[bytes, bytes]) -> None:
        self._raw = raw
        self._decoded: dict[bytes, bytes] = {}

    def __getitem__(self, name: bytes) -> bytes:
        """Return a value; raise ``KeyError`` for a missing name and ``ValueError`` for an invalid ``-bin`` value."""
        if not name.endswith(b"-bin"):
            return self._raw[name]
        value = self._decoded.get(name)
        if value is None:
            value = decode_binary(self._raw[name])
            self._decoded[name] = value
        return value

    def __contains__(self, name: object) -> bool:
        return name in self._raw

    @overload
    def get(self, name: bytes) -> bytes | None: ...
    @overload
    def get(self, name: bytes, default: bytes) -> bytes: ...
    @overload
    def get(self, name: bytes, default: T) -> bytes | T: ...
    def get(self, name: bytes, default: object = None) -> object:
        """Return a value, or the default. Hot path: called once per authenticated request, for the token."""
        value = self._raw.get(name)
        if value is None:
            return default
        return self[name] if name.endswith(b"-bin") else value

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._raw)

    def __len__(self) -> int:
        return len(self._raw)


def _readable(raw: dict[bytes, bytes]) -> Mapping[bytes, bytes]:
    """Return the metadata for handlers: the plain dict, which is faster, unless values need decoding."""
    return Metadata(raw) if any(name.endswith(b"-bin") for name in raw) else raw


class RoutedHead:
    """A parsed request head. Immutable, and shared by all of a connection's calls with the same header block.

    Attributes:
        path: the method, such as ``b"/etcdserverpb.KV/Put"``.
        metadata: the custom metadata by lower-case name, excluding HTTP/2 and gRPC headers.
        timeout_seconds: the call's timeout, if the client set one.
        gzip: whether messages flagged as compressed use gzip.
        list_bytes: the size of the header list, which approximates the memory of the head.
    """

    __slots__ = ("gzip", "handler", "list_bytes", "metadata", "path", "rejection", "route", "timeout_seconds")

    def __init__(
        self,
        path: bytes,
        metadata: Mapping[bytes, bytes],
        timeout_seconds: float | None,
        route: Route,
        rejection: tuple[int, str, bytes] | None = None,
        *,
        gzip: bool = False,
        list_bytes: int = 0,
    ) -> None:
        self.path = path
        self.metadata = metadata
        self.timeout_seconds = timeout_seconds
        self.route = route
        self.rejection = rejection
        self.gzip = gzip
        self.list_bytes = list_bytes
        self.handler: UnaryHandler | None = None if rejection else route.handler

    def with_timeout(self, timeout: bytes) -> RoutedHead:
        """Return a copy with this timeout; a malformed timeout makes the copy a rejection."""
        try:
            return RoutedHead(
                self.path,
                self.metadata,
                parse_timeout(timeout),
                self.route,
                self.rejection,
                gzip=self.gzip,
                list_bytes=self.list_bytes,
            )
        except ValueError as error:
            rejection = self.rejection or (Code.INTERNAL, str(error), b"")
            return RoutedHead(self.path, self.metadata, None, self.route, rejection)


class HttpHead(RoutedHead):
    """The head of a non-gRPC request.

    Attributes:
        factory: creates the request's handler.
        body_bytes: the ``content-length``, if present.
    """

    __slots__ = ("_fields", "_router", "body_bytes", "factory")

    def __init__(self, fields: tuple[Field, ...], body_bytes: int | None, router: HttpRouter, no_route: Route) -> None:
        super().__init__(b"", Metadata({}), None, no_route)
        self._fields = fields
        self._router = router
        self.body_bytes = body_bytes
        self.factory: HttpFactory = router(fields)

    def with_timeout(self, timeout: bytes) -> HttpHead:
        """Return a copy with a ``grpc-timeout``, which is an ordinary header here."""
        return HttpHead((*self._fields, (TIMEOUT, timeout)), self.body_bytes, self._router, self.route)


class HeadReader:
    """Parses the request header blocks of one connection.

    Args:
        routes: the server's methods.
        limits: the connection's limits.
        http: routes non-gRPC requests; without it they are rejected.
    """

    __slots__ = ("_decoder", "_heads", "_http", "_list_bytes_max", "_routes", "blocks")

    def __init__(self, routes: Routes, limits: WireLimits, http: HttpRouter | None = None) -> None:
        self._http = http
        self._routes = routes
        self._list_bytes_max = limits.header_list_bytes_max
        self.blocks: dict[bytes, RoutedHead] = {}
        """Cached heads by block bytes, for blocks that leave the HPACK table unchanged."""
        self._heads: dict[tuple[Field, ...], RoutedHead] = {}
        self._decoder = HeaderDecoder(limits.header_block_bytes_max, self.blocks)

    def read(self, block: bytes) -> RoutedHead:
        """Parse a block that is not cached in ``blocks``.

        Raises:
            PeerFaultError: the block is invalid or too large.
        """
        recalled = self._decoder.recall(block)
        if recalled is not None:
            shape, value, unchanged = recalled
            head = shape.with_timeout(value)
            if unchanged and value.endswith(_ROUND_TIMEOUTS):
                self._cache(block, head)
            return head
        walked = self._decoder.walk(block)
        if walked is None:
            fields, unchanged = self._decoder.decode(block)
            head = self._build(tuple(fields))
        else:
            key, timeout, unchanged = walked
            known = self._heads.get(key)
            if known is None:
                known = self._build(key)
                if len(block) <= WIRE_HEADER_BLOCK_CACHED_BYTES_MAX:
                    if len(self._heads) >= WIRE_HEADER_BLOCKS_CACHED:
                        self._heads.clear()
                    self._heads[key] = known
            if timeout is None:
                head = known
            else:
                self._decoder.remember(known)
                head = known.with_timeout(timeout)
        if unchanged:
            self._cache(block, head)
        return head

    def _cache(self, block: bytes, head: RoutedHead) -> None:
        if len(block) <= WIRE_HEADER_BLOCK_CACHED_BYTES_MAX:
            if len(self.blocks) >= WIRE_HEADER_BLOCKS_CACHED:
                self.blocks.clear()
            self.blocks[block] = head

    def _build(self, fields: tuple[Field, ...]) -> RoutedHead:
        """Build the head for a decoded header list; any error is stored as its rejection."""
        rejection: tuple[int, str, bytes] | None = None
        list_bytes = self._decoder.check_size(fields)
        if list_bytes > self._list_bytes_max:
            rejection = (-ErrorCode.FRAME_SIZE_ERROR, "header list too large", b"")
            return RoutedHead(b"", Metadata({}), None, self._routes.unknown, rejection)
        pseudo: dict[bytes, bytes] = {}
        metadata: dict[bytes, bytes] = {}
        malformed = False
        for name, value in fields:
            if name.startswith(b":"):
                malformed = malformed or name in pseudo or bool(metadata)
                pseudo[name] = value
            elif name not in metadata:
                # As in etcd, the first value of a repeated header wins. Some clients send their token twice.
                malformed = malformed or name != name.lower() or name in (b"connection", b"transfer-encoding")
                metadata[name] = value
        path = pseudo.get(b":path", b"")
        malformed = malformed or not path or b":method" not in pseudo or b":scheme" not in pseudo
        length = metadata.get(b"content-length")
        malformed = malformed or (length is not None and not (length.isdigit() and len(length) < 20))
        if malformed or not pseudo.keys() <= {b":path", b":method", b":scheme", b":authority"}:
            rejection = (-ErrorCode.PROTOCOL_ERROR, "malformed request headers", b"")
            return RoutedHead(path, Metadata({}), None, self._routes.unknown, rejection)
        timeout = metadata.pop(b"grpc-timeout", None)
        encoding = metadata.pop(b"grpc-encoding", b"identity")
        metadata.pop(b"grpc-accept-encoding", None)
        content_type = metadata.pop(b"content-type", b"")
        metadata.pop(b"te", None)
        method = pseudo[b":method"]
        route = self._routes.get(path, metadata)
        is_grpc = content_type.startswith(b"application/grpc") and content_type[16:17] in (b"", b"+", b";")
        if not is_grpc and route is None and self._http is not None:
            others = tuple(field for field in fields if field[0] != b"content-length")
            return HttpHead(others, None if length is None else int(length), self._http, self._routes.unknown)
        seconds: float | None = None
        try:
            seconds = None if timeout is None else parse_timeout(timeout)
        except ValueError as error:
            rejection = (Code.INTERNAL, str(error), b"")
        if method != b"POST":
            text = f'Received a HEADERS frame with :method "{method.decode("latin-1")}" which should be POST'
            rejection = (Code.INTERNAL, text, b"405")
        elif not is_grpc:
            text = f'invalid gRPC request content-type "{content_type.decode("latin-1")}"'
            rejection = (Code.UNKNOWN, text, b"415")
        elif route is None:
            code, text = self._routes.rejection(path)
            rejection = (code, text, b"")
        elif encoding not in (b"identity", b"", b"gzip"):
            text = f'grpc: Decompressor is not installed for grpc-encoding "{encoding.decode("latin-1")}"'
            rejection = (Code.UNIMPLEMENTED, text, b"encoding")
        return RoutedHead(
            path,
            _readable(metadata),
            seconds,
            route or self._routes.unknown,
            rejection,
            gzip=encoding == b"gzip",
            list_bytes=list_bytes,
        )
