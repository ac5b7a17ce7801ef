"""A local multi-member cluster with fault injection.

Each member is a separate process, so faults are realistic: ``kill`` sends SIGKILL, ``pause`` suspends the process with
its connections open, and a partition blackholes peer traffic while clients can still connect. All calls block, for
seconds at most. That is usually fine in async tests too; otherwise use ``asyncio.to_thread``.
"""

from __future__ import annotations

import asyncio
import http.client
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from types import TracebackType

from kvserver.system.processes import child_options, set_paused, stop_process
from recipes.client.client import Client
from recipes.client.transport.tls import Tls
from recipes.errors import ClientError
from recipes.integrations._outbox.temporary_stores import temporary_store
from recipes.testing.network import Network
from recipes.testing.starting import start_in_thread

READY_SECONDS_MAX = 60.0
"""The timeout for members to become ready and elect a leader."""

STOP_SECONDS_MAX = 20.0
LOG_BYTES = 4000

_SHARES_PORTS = sys.platform == "linux"
"""Whether a port stays reserved while its member is down.

Windows cannot share a port. On macOS, a connection to a reserved port would hang instead of being refused.
"""


class ClusterMember:
    """One member of an :class:`EmbeddedCluster`.

    Attributes:
        name: The member's name.
        endpoint: The client address, as ``host:port``.
    """

    def __init__(self, name: str, endpoint: str, command: Sequence[str], log: Path, tls: Tls | None = None) -> None:
        self._context = tls.context() if tls is not None else None
        self.name = name
        self.endpoint = endpoint
        self._command = command
        self._log = log
        self._process: subprocess.Popen[bytes] | None = None
        self._paused = False

    @property
    def is_running(self) -> bool:
        """Whether the process is running and not paused."""
        return self._process is not None and self._process.poll() is None and not self._paused

    @property
    def log(self) -> str:
        """The member's log output, for debugging failed tests."""
        return self._log.read_text(errors="replace") if self._log.exists() else ""

    def start(self, *, wait: bool = True) -> None:
        """Start the member, or restart it with its existing data.

        Args:
            wait: Wait until it is ready, which requires a quorum.

        Raises:
            RuntimeError: It exited or did not become ready in time. The message includes the end of its log.
        """
        if self._process is not None and self._process.poll() is None:
            raise RuntimeError(f"member {self.name} is already running")
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                self._command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **child_options(self._command[0])
            )
        if wait:
            self.wait_ready()

    def wait_ready(self) -> None:
        """Wait until the member serves requests.

        Raises:
            RuntimeError: It exited or did not become ready in time.
        """
        deadline = time.monotonic() + READY_SECONDS_MAX
        while not self._healthy():
            process = self._process
            if process is None or process.poll() is not None:
                code = None if process is None else process.returncode
                raise RuntimeError(f"member {self.name} is not running (exit code {code})\n{self.log[-LOG_BYTES:]}")
            if time.monotonic() > deadline:
                raise RuntimeError(
                    f"member {self.name} is not ready after {READY_SECONDS_MAX:g} s\n{self.log[-LOG_BYTES:]}"
                )
            time.sleep(0.02)

    def _healthy(self) -> bool:
        if self._context is None:
            connection = http.client.HTTPConnection(self.endpoint, timeout=2)
        else:
            connection = http.client.HTTPSConnection(self.endpoint, timeout=2, context=self._context)
        try:
            connection.request("GET", "/health")
            return connection.getresponse().status == 200
        except (OSError, http.client.HTTPException):
            return False
        finally:
            connection.close()

    def stop(self) -> None:
        """Shut the member down gracefully: it finishes requests in flight and transfers leadership."""
        if self._process is not None:
            self.resume()
            stop_process(self._process, STOP_SECONDS_MAX)

    def kill(self) -> None:
        """Kill the process immediately, as in a crash. Its data is kept."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._paused = False

    def pause(self) -> None:
        """Suspend the process. Its connections stay open but unresponsive until :meth:`resume`."""
        if not self.is_running:
            raise RuntimeError(f"member {self.name} is not running")
        assert self._process is not None
        set_paused(self._process.pid, True)
        self._paused = True

    def resume(self) -> None:
        """Resume a paused process."""
        if self._paused and self._process is not None:
            self._paused = False
            if self._process.poll() is None:
                set_paused(self._process.pid, False)

    def __repr__(self) -> str:
        if self.is_running:
            state = "running"
        elif self._paused:
            state = "paused"
        else:
            state = "stopped"
        return f"ClusterMember({self.name!r}, {self.endpoint!r}, {state})"


def _reserve(reserved: ExitStack) -> int:
    """Reserve a port. Where ``SO_REUSEPORT`` is used, a member can bind it while it stays reserved."""
    listener = reserved.enter_context(socket.socket())
    if _SHARES_PORTS:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    listener.bind(("127.0.0.1", 0))
    port: int = listener.getsockname()[1]
    return port


class EmbeddedCluster:
    """A local cluster for tests. Use it with ``with`` or ``async with``.

    Args:
        size: The number of members.
        flags: Extra ``kvserver`` flags for each member.
        tls: Use TLS for clients and peers, with generated certificates.

    Attributes:
        members: The members.
        tls: The client TLS settings, which :meth:`client` applies, or None without TLS.

    ::

        with EmbeddedCluster(3) as cluster:
            async with cluster.client() as kv:
                await kv.put("k", "v")
                cluster.leader().kill()
                await kv.put("k", "w")
    """

    def __init__(self, size: int = 3, *, flags: Sequence[str] = (), tls: bool = False) -> None:
        if size < 1:
            raise ValueError(f"size={size}: a cluster needs at least 1 member")
        self._size = size
        self._flags = flags
        self._secure = tls
        self.tls: Tls | None = None
        self._stack = ExitStack()
        self._network = Network()
        self._ids: dict[str, int] = {}
        self._isolated: set[str] = set()
        self.members: tuple[ClusterMember, ...] = ()

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The members' client addresses."""
        return tuple(member.endpoint for member in self.members)

    def client(self, *, namespace: str | bytes = "", timeout: float | timedelta = 30.0) -> Client:
        """Return a new client for all members. The caller must close it."""
        return Client(self.endpoints, namespace=namespace, timeout=timeout, tls=self.tls)

    def start(self) -> EmbeddedCluster:
        """Start the members and wait until all are ready."""
        # Imported lazily, so that applications that only use the recipes never load the server.
        from kvserver.development import Place, command_of, issue_certificates
        from kvserver.node.core.membership import member_id_of

        try:
            directory = Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="kvserver-test-")))
            self._stack.enter_context(self._network)
            reserved = self._stack.enter_context(ExitStack())
            places = [
                Place(f"m{number}", _reserve(reserved), self._network.open_port(), self._secure)
                for number in range(1, self._size + 1)
            ]
            if self._secure:
                folder = issue_certificates(directory, places)
                self.tls = Tls(ca=folder / "members-ca.crt", cert=folder / "client.crt", key=folder / "client.key")
                member_files = directory / "certs" / "members" / "m1"
                self._network.speak_tls(
                    member_files / "member.crt", member_files / "member.key", member_files / "members-ca.crt"
                )
            members = []
            for place in places:
                behind = _reserve(reserved)
                flags = [
                    *(["--socket-reuse-port"] if _SHARES_PORTS else []),
                    f"--listen-peer-urls={place.peer_url.rpartition(':')[0]}:{behind}",
                    *self._flags,
                ]
                command = command_of(place, places, directory, flags)
                self._ids[place.name] = member_id_of([place.peer_url], "etcd-cluster")
                self._network.add(self._ids[place.name], place.peer_port, behind)
                log = directory / f"{place.name}.log"
                members.append(ClusterMember(place.name, f"127.0.0.1:{place.client_port}", command, log, self.tls))
                self._stack.callback(members[-1].kill)
                self._stack.enter_context(temporary_store(members[-1].endpoint))
            self.members = tuple(members)
            if not _SHARES_PORTS:
                reserved.close()
            for member in members:
                member.start(wait=False)
            for member in members:
                member.wait_ready()
        except BaseException:
            self.stop()
            raise
        return self

    def stop(self) -> None:
        """Kill all members and remove their data."""
        self._stack.close()

    def leader(self) -> ClusterMember:
        """Return the leader, waiting for an election if necessary. Partitioned members are ignored.

        Raises:
            RuntimeError: No leader was elected in time.
        """
        from recipes.sync.client.client import Client as BlockingClient

        deadline = time.monotonic() + READY_SECONDS_MAX
        while time.monotonic() < deadline:
            for member in self.members:
                if not member.is_running or member.name in self._isolated:
                    continue
                try:
                    with BlockingClient(member.endpoint, timeout=2, tls=self.tls) as kv:
                        if kv.maintenance.status().is_leader:
                            return member
                except ClientError:
                    continue
            time.sleep(0.02)
        raise RuntimeError(f"no leader after {READY_SECONDS_MAX:g} s: {self.members}")

    def followers(self) -> tuple[ClusterMember, ...]:
        """Return all members except the leader, whether or not they are running."""
        leader = self.leader()
        return tuple(member for member in self.members if member is not leader)

    def partition(self, *members: ClusterMember) -> None:
        """Partition these members from the rest. They can still reach each other, and clients can reach them.

        Traffic across the partition is blackholed, not rejected, until :meth:`heal`.
        """
        inside = {member.name for member in members}
        self._isolated |= inside
        paths = [
            (self._ids[one], self._ids[other])
            for one in self._ids
            for other in self._ids
            if (one in inside) != (other in inside)
        ]
        self._network.cut(*paths)

    def heal(self) -> None:
        """Remove all partitions."""
        self._isolated.clear()
        self._network.heal()

    def restore(self) -> None:
        """Undo all faults: heal the network, resume or restart members, and wait until all are ready."""
        self.heal()
        for member in self.members:
            member.resume()
            if not member.is_running:
                member.start(wait=False)
        for member in self.members:
            member.wait_ready()

    def __enter__(self) -> EmbeddedCluster:
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.stop()

    async def __aenter__(self) -> EmbeddedCluster:
        return await start_in_thread(self.start, self.stop)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await asyncio.to_thread(self.stop)
