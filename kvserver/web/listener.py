"""Multiplexes gRPC and HTTP on one port: accepts connections, detects the protocol, and hands them over.

The first bytes are peeked (``MSG_PEEK``), so the next owner reads the stream from the start. States of an accepted
connection: *waiting* for bytes (a reader callback and a deadline) -> *undecided* if too few have arrived (polled with
backoff, since a peeked socket stays readable) -> handed over, or closed on garbage, timeout or EOF.

A connection to an ``https`` URL goes straight to ``handshakes`` and returns for the handover. If an ``http`` URL shares
the port, it goes there only when its first byte indicates TLS. The peer port always peeks first, because machines that
join with a token use their own handshake.

Accepting never blocks on a connection and works in bounded batches. It pauses when file descriptors run out.

Not here: the protocols themselves, and timeouts after the handover.
"""

from __future__ import annotations

import asyncio
import errno
import hmac
import logging
import os
import socket
import stat
import time
from collections.abc import Callable, Iterable

from kvserver import limits
from kvserver.config.flag_parsing import Address, address_of
from kvserver.errors import StartupError
from kvserver.security.credentials import Credentials
from kvserver.system.background_tasks import start_background_task
from kvserver.system.tcp import configure_tcp, has_peer_closed
from kvserver.web.handshakes import TlsAcceptor, linger_close, spawn_for_socket
from kvserver.web.protocols import PEEK_BYTES, PLAIN_PORT, Protocol, detect_protocol, wrong_protocol_response
from kvserver.wire.server import peer_address

log = logging.getLogger(__name__)

_RETRY_SECONDS_MIN = 0.005
_RETRY_SECONDS_MAX = 1.0
_BACKLOG = 4096
SWEEP_SECONDS = 1.0
_WILDCARDS = frozenset(("0.0.0.0", "::"))
"""Wildcard hosts. As in Go, either one listens on both IPv4 and IPv6."""
_NO_IPV6 = frozenset((errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT))
_NO_RESOURCES = frozenset((errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM))

Handover = Callable[[socket.socket, str], None]
"""Receives a connected, non-blocking socket and the peer's address."""


class ListenError(StartupError):
    """A listen URL cannot be bound; the message names the URL and the fix."""


class _PendingConnection:
    """An accepted connection whose protocol is not known yet."""

    __slots__ = ("backoff_seconds", "deadline", "handshakes", "is_admitted", "is_plain", "peer", "sock", "timer")

    def __init__(
        self, sock: socket.socket, peer: str, deadline: float, handshakes: TlsAcceptor | None, is_plain: bool
    ) -> None:
        self.is_plain = is_plain
        self.is_admitted = False  # whether the client has sent the required preamble
        self.handshakes = handshakes  # not None if the connection's port also serves TLS
        self.sock = sock
        self.peer = peer
        self.deadline = deadline
        self.backoff_seconds = _RETRY_SECONDS_MIN
        self.timer: asyncio.TimerHandle | None = None


class Listener:
    """Listens on the URLs of one flag.

    Args:
        flag: the flag that the URLs come from, for messages.
        urls: the URLs to listen on.
        grpc: receives all HTTP/2 connections; None disables gRPC.
        http: receives HTTP/1.1 connections; None disables HTTP.
        join: receives connections from machines with a join token; if it is the only handler, others close silently.
        credentials: for the TLS URLs; TLS and plaintext URLs can be mixed, even on one port.
        open_connections: returns the number of connections that count towards the limit, including pending ones.
        connections_max: the connection limit.
        reuse_port: whether to set SO_REUSEPORT.
        preamble: a secret that each connection must send before its protocol; empty for none.
    """

    def __init__(
        self,
        flag: str,
        urls: Iterable[str],
        *,
        grpc: Handover | None,
        http: Handover | None,
        join: Handover | None = None,
        credentials: Credentials | None = None,
        open_connections: Callable[[], int] = lambda: 0,
        connections_max: int = 1 << 30,
        reuse_port: bool = False,
        preamble: bytes = b"",
    ) -> None:
        self._preamble = preamble
        self._flag = flag
        self._wanted = tuple(urls)
        self._grpc = grpc
        self._http = http
        self._join = join
        self._handshakes = (
            TlsAcceptor(credentials, self._hand_over, self._log_rejection) if credentials is not None else None
        )
        self._credentials = credentials
        self._revoking: asyncio.Task[None] | None = None
        self._open_connections = open_connections
        self._connections_max = connections_max
        self._reuse_port = reuse_port
        self._sockets: list[socket.socket] = []
        self._secure: set[socket.socket] = set()
        self._plain: set[socket.socket] = set()
        self._lingering: set[asyncio.Task[None]] = set()
        self._unix_paths: list[str] = []
        self._waiting: set[_PendingConnection] = set()
        self._paused: dict[socket.socket, asyncio.TimerHandle] = {}
        self._sweeper: asyncio.TimerHandle | None = None
        self._is_started = False
        self._log_second = 0
        self._logged = 0
        self.urls: tuple[str, ...] = ()
        """The bound URLs, with port 0 replaced by the actual port."""
        self.refused_total = 0
        """Connections closed because they spoke none of the protocols."""
        self._loop = asyncio.get_running_loop()

    def bind(self) -> None:
        """Bind all URLs without accepting connections yet.

        Raises:
            ListenError: a URL cannot be bound; none stays bound.
        """
        urls = []
        bound: dict[tuple[str, int, str], socket.socket] = {}
        try:
            for url in self._wanted:
                address = address_of(url)
                if address.host == "localhost":
                    address = address._replace(host="127.0.0.1")
                place = (address.host, address.port, address.path)
                # URLs with the same address share a socket, except with port 0, where each URL gets its own free port.
                sock = bound.get(place) if address.port or address.path else None
                if sock is None:
                    sock = (self._bind_unix if address.path else self._bind_tcp)(url, address)
                    bound[place] = sock
                (self._secure if address.secure else self._plain).add(sock)
                if address.path:
                    urls.append(url)
                else:
                    urls.append(f"{url.rpartition(':')[0]}:{sock.getsockname()[1]}")
        except BaseException:
            self.close()
            raise
        self.urls = tuple(urls)

    @property
    def pending_count(self) -> int:
        """Connections that were accepted, and neither handed over nor closed yet."""
        return len(self._waiting) + len(self._lingering) + len(self._handshakes or ())

    def start(self) -> None:
        """Start accepting connections."""
        self._is_started = True
        if self._credentials is not None and self._credentials.settings.crl_file:
            self._revoking = start_background_task(self._credentials.watch_revocations(), "closes revoked connections")
        for sock in self._sockets:
            self._loop.add_reader(sock.fileno(), self._accept, sock)

    def drain(self) -> None:
        """Stop listening. Established connections, including those in the backlog, are still handed over."""
        for sock in self._sockets:
            if self._is_started and sock not in self._paused:
                self._accept(sock, _BACKLOG)
        self._stop_listening()

    def _stop_listening(self) -> None:
        for sock in self._sockets:
            self._loop.remove_reader(sock.fileno())
            sock.close()
        for timer in self._paused.values():
            timer.cancel()
        self._sockets.clear()
        self._secure.clear()
        self._plain.clear()
        self._paused.clear()

    def close(self) -> None:
        """Stop listening, and close the connections whose protocol is not known yet."""
        self._stop_listening()
        if self._handshakes is not None:
            self._handshakes.close()
        if self._revoking is not None:
            self._revoking.cancel()
        for task in self._lingering:
            task.cancel()
        for waiting in list(self._waiting):
            self._end(waiting)
        if self._sweeper is not None:
            self._sweeper.cancel()
            self._sweeper = None
        for path in self._unix_paths:
            try:
                os.unlink(path)
            except FileNotFoundError:
                pass
        self._unix_paths.clear()

    # -- binding ------------------------------------------------------------------------------------------------------

    def _bind_tcp(self, url: str, address: Address) -> socket.socket:
        host = address.host
        if host in _WILDCARDS and socket.has_dualstack_ipv6():
            try:
                return self._bind_host(url, "::", address.port, both_families=True)
            except ListenError as error:
                # Fall back to IPv4 if the machine supports IPv6 but has no IPv6 address, unless "::" was requested.
                if host == "::" or not isinstance(error.__cause__, OSError) or error.__cause__.errno not in _NO_IPV6:
                    raise
        return self._bind_host(url, host, address.port)

    def _bind_host(self, url: str, host: str, port: int, *, both_families: bool = False) -> socket.socket:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        sock = socket.socket(family, socket.SOCK_STREAM)
        try:
            if both_families:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
            # Set SO_REUSEADDR only on POSIX, because on Windows it lets two servers share a port.
            if os.name == "posix":
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if self._reuse_port:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            sock.bind((host, port))
            self._listen(sock)
        except OSError as error:
            sock.close()
            raise self._error(url, f"tcp {host}:{port}", error) from error
        return sock

    def _bind_unix(self, url: str, address: Address) -> socket.socket:
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            try:
                sock.bind(address.path)
            except OSError as error:
                if error.errno != errno.EADDRINUSE or not _is_dead_socket(address.path):
                    raise
                os.unlink(address.path)
                sock.bind(address.path)
            self._unix_paths.append(address.path)
            self._listen(sock)
        except OSError as error:
            sock.close()
            raise self._error(url, f"unix {address.path}", error) from error
        return sock

    def _listen(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        sock.listen(_BACKLOG)
        self._sockets.append(sock)

    def _error(self, url: str, where: str, error: OSError) -> ListenError:
        reason = (error.strerror or str(error)).lower()
        advice = {
            errno.EADDRINUSE: "another process is listening there; stop it or choose another port",
            errno.EADDRNOTAVAIL: "this machine has no such address",
            errno.EACCES: "ports below 1024 and other users' directories need more privileges",
        }.get(error.errno or 0, "")
        return ListenError(f"--{self._flag}={url}: listen {where}: bind: {reason}" + (f" ({advice})" if advice else ""))

    # -- accepting ----------------------------------------------------------------------------------------------------

    def _accept(self, listening: socket.socket, count_max: int = 0) -> None:
        handshakes = self._handshakes if listening in self._secure else None
        for _ in range(count_max or (limits.ACCEPT_BATCH if handshakes is None else limits.ACCEPT_BATCH_TLS)):
            if self._open_connections() >= self._connections_max:
                self._pause(listening, f"reached the limit of {self._connections_max} open connections")
                return
            try:
                sock, address = listening.accept()
            except (BlockingIOError, InterruptedError, ConnectionAbortedError):
                return
            except OSError as error:
                if error.errno not in _NO_RESOURCES:
                    log.warning("accepting a connection failed: %s", error)
                    return
                self._pause(listening, str(error))
                return
            sock.setblocking(False)
            configure_tcp(sock)
            peer = peer_address(address)
            is_plain = listening in self._plain
            if handshakes is not None and not is_plain and self._join is None:
                handshakes.begin(sock, peer)
                continue
            waiting = _PendingConnection(
                sock, peer, time.monotonic() + limits.HTTP_FIRST_BYTES_SECONDS, handshakes, is_plain
            )
            if not self._sniff(waiting):
                self._waiting.add(waiting)
                self._loop.add_reader(sock.fileno(), self._readable, waiting)
                if self._sweeper is None:
                    self._sweeper = self._loop.call_later(SWEEP_SECONDS, self._sweep)

    def _pause(self, listening: socket.socket, reason: str) -> None:
        """Stop accepting briefly."""
        self._loop.remove_reader(listening.fileno())
        log.warning("temporarily not accepting connections: %s", reason)

        def resume() -> None:
            del self._paused[listening]
            self._loop.add_reader(listening.fileno(), self._accept, listening)

        self._paused[listening] = self._loop.call_later(limits.ACCEPT_PAUSE_SECONDS, resume)

    def _sweep(self) -> None:
        """Close connections that timed out. One timer serves all, since nearly every client sends immediately."""
        self._sweeper = self._loop.call_later(SWEEP_SECONDS, self._sweep) if self._waiting else None
        now = time.monotonic()
        for waiting in [one for one in self._waiting if one.deadline <= now]:
            self._log_rejection(
                waiting.peer, "timed out before its protocol could be detected", _peek(waiting.sock) or b""
            )
            self._end(waiting)

    # -- protocol detection -------------------------------------------------------------------------------------------

    def _readable(self, waiting: _PendingConnection) -> None:
        self._loop.remove_reader(waiting.sock.fileno())
        if self._sniff(waiting):
            self._waiting.discard(waiting)
        else:
            # The bytes so far do not identify the protocol. They were only peeked at, so the socket stays readable.
            # Poll it with backoff instead of spinning.
            waiting.timer = self._loop.call_later(waiting.backoff_seconds, self._retry, waiting)
            waiting.backoff_seconds = min(2 * waiting.backoff_seconds, _RETRY_SECONDS_MAX)

    def _retry(self, waiting: _PendingConnection) -> None:
        waiting.timer = None
        self._readable(waiting)

    def _sniff(self, waiting: _PendingConnection) -> bool:
        """Hand over or close the connection if its protocol can be detected; return whether that happened."""
        sock = waiting.sock
        try:
            if self._preamble and not waiting.is_admitted:
                return self._check_preamble(waiting)
            first = _peek(sock)
        except OSError as error:
            log.debug("connection of %s failed before its first byte: %s", waiting.peer, error)
            sock.close()
            return True
        if first is None:
            return False
        if not first:
            log.debug("connection of %s closed before its first byte", waiting.peer)
            sock.close()
            return True
        protocol = detect_protocol(first)
        if protocol is None:
            if waiting.backoff_seconds == _RETRY_SECONDS_MIN or not has_peer_closed(sock):
                return False
            self._log_rejection(waiting.peer, "disconnected before its protocol could be detected", first)
            _close(sock)
            return True
        if protocol == Protocol.JOIN and self._join is not None:
            self._join(sock, waiting.peer)
        elif self._grpc is None and self._http is None:
            # This machine is not a member yet and serves only join requests, so close the connections of peers that
            # already dial it.
            _close(sock)
        elif waiting.handshakes is not None and (protocol == Protocol.TLS or not waiting.is_plain):
            waiting.handshakes.begin(sock, waiting.peer)
        elif protocol == Protocol.TLS:
            self._log_rejection(waiting.peer, f"started a TLS handshake, but {PLAIN_PORT}", first)
            spawn_for_socket(sock, linger_close(sock, wrong_protocol_response(PLAIN_PORT)), self._lingering)
        else:
            self._hand_over(protocol, sock, waiting.peer, first)
        return True

    def _check_preamble(self, waiting: _PendingConnection) -> bool:
        """Like :meth:`_sniff`, for a connection that still owes the preamble."""
        first = _peek(waiting.sock, len(self._preamble))
        if first is None or 0 < len(first) < len(self._preamble):
            return False
        if not hmac.compare_digest(first, self._preamble):
            self._log_rejection(waiting.peer, "did not send the embedded server's credential", b"")
            _close(waiting.sock)
            return True
        waiting.sock.recv(len(first))
        waiting.is_admitted = True
        return self._sniff(waiting)

    def _hand_over(self, protocol: str, sock: socket.socket, peer: str, first: bytes) -> None:
        if protocol == Protocol.GRPC and self._grpc is not None:
            self._grpc(sock, peer)
        elif protocol == Protocol.HTTP and self._http is not None:
            self._http(sock, peer)
        else:
            reason = {
                Protocol.GRPC: f"speaks gRPC to --{self._flag}, which serves HTTP only",
                Protocol.HTTP: f"speaks HTTP/1.1 to --{self._flag}, which serves gRPC only",
            }.get(protocol, "speaks neither gRPC (HTTP/2) nor HTTP/1.1")
            self._log_rejection(peer, reason, first)
            _close(sock)

    def _end(self, waiting: _PendingConnection) -> None:
        self._waiting.discard(waiting)
        if waiting.timer is not None:
            waiting.timer.cancel()
        else:
            self._loop.remove_reader(waiting.sock.fileno())
        _close(waiting.sock)

    def _log_rejection(self, peer: str, reason: str, first: bytes) -> None:
        """Log a rejected connection, rate-limited to protect the disk."""
        self.refused_total += 1
        second = int(time.monotonic())
        if second != self._log_second:
            if self._logged > limits.REFUSED_CONNECTION_LOGS_PER_SECOND:
                extra = self._logged - limits.REFUSED_CONNECTION_LOGS_PER_SECOND
                log.warning("%d more connections were closed", extra)
            self._log_second = second
            self._logged = 0
        self._logged += 1
        if self._logged <= limits.REFUSED_CONNECTION_LOGS_PER_SECOND:
            shown = f"; first bytes {first!r}" if first else ""
            log.warning("closed the connection of %s: it %s%s", peer, reason, shown)


def _peek(sock: socket.socket, size: int = PEEK_BYTES) -> bytes | None:
    """Peek at the first bytes; return None if none have arrived, or empty bytes at EOF."""
    try:
        return sock.recv(size, socket.MSG_PEEK)
    except (BlockingIOError, InterruptedError):
        return None


def _close(sock: socket.socket) -> None:
    """Drain and close a connection: unread bytes would turn the close into a reset."""
    try:
        sock.recv(65_536)
    except OSError:
        pass
    sock.close()


def _is_dead_socket(path: str) -> bool:
    """Return whether a path is a stale Unix socket, left by a killed process."""
    try:
        if not stat.S_ISSOCK(os.stat(path).st_mode):
            return False
    except OSError:
        return False
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        try:
            probe.connect(path)
        except ConnectionRefusedError:
            return True
        except OSError:
            return False
    return False
