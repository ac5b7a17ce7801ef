"""The two servers under comparison, each with a directory of its own on one disk, and what can be read off them."""

from __future__ import annotations

import re
import shutil
import time
import urllib.request
from collections.abc import Iterable, Sequence
from pathlib import Path

import grpc

from kvserver.proto import rpc_pb2
from recipes import Tls
from recipes.service.recipe_use import RecipeUse
from tests.bench import users
from tests.bench.memory import resident_bytes
from tests.support.certificates import TestAuthority
from tests.support.channels import is_reached
from tests.support.clusters import GENUINE, OURS, ClusterProcesses, MemberProcess
from tests.support.etcd import GenuineEtcd
from tests.support.processes import NodeProcess, ProcessFailedError, ServerProcess, free_port

PLAIN, TLS, TLS_ALONE = "", "TLS", "TLS, gRPC alone"
"""How clients of gRPC reach a server: plainly, over TLS on the port that HTTP has too, as is etcd's default, or over
TLS on a port of their own, where etcd is faster."""

KINDS: dict[str, type[ServerProcess]] = {"kvserver": NodeProcess, "etcd": GenuineEtcd}
"""Ours first: ratios are ours to theirs."""

QUOTA_BYTES = 8 * 1024**3
"""More than a run writes: the default of 2 GiB would end a long one with an alarm."""

CALL_SECONDS_MAX = 600.0

PROGRAMS: dict[str, tuple[str, ...]] = {"kvserver": OURS, "etcd": GENUINE}


def use_etcd(program: str) -> None:
    """Compare with another version of etcd than the tests do."""
    GenuineEtcd.program = program
    PROGRAMS["etcd"] = (program, *GENUINE[1:])


class BenchServer:
    """One of the two, started.

    Args:
        kind: which.
        directory: for its data.
        door: how clients of gRPC come in; see :data:`TLS`.
        args: further command line arguments.
    """

    def __init__(self, kind: str, directory: Path, door: str = PLAIN, args: Sequence[str] = ()) -> None:
        self.kind = kind
        self.directory = directory
        self.door = door
        self.args = [f"--quota-backend-bytes={QUOTA_BYTES}", *args]
        self.process = self._make_process()
        self.token = ""
        """That of the user who loads it; empty while there are no users."""
        self._root_token = ""
        self._authority: TestAuthority | None = None
        if door != PLAIN:
            self._encrypt()
        self.start()

    def _encrypt(self) -> None:
        files = self.directory.with_name(self.directory.name + "-files")
        files.mkdir(exist_ok=True)
        self._authority = TestAuthority(files)
        self.process.context = self._authority.context()
        self.process.args += self._authority.server().flags()
        if self.door == TLS_ALONE:
            self.process.args.append(f"--listen-client-http-urls=https://127.0.0.1:{free_port()}")

    def _make_process(self) -> ServerProcess:
        return KINDS[self.kind](data_dir=self.directory, args=self.args)

    @property
    def urls(self) -> list[str]:
        """Where clients of all members connect, this one first."""
        return [self.url]

    @property
    def url(self) -> str:
        """``http://host:port``."""
        return self.process.client_url

    @property
    def endpoint(self) -> str:
        """``host:port``."""
        return self.process.endpoint

    @property
    def ca_file(self) -> str:
        """The certificate that clients trust; empty if it is not encrypted."""
        return str(self._authority.file) if self._authority else ""

    def start(self, seconds_max: float = 300.0) -> None:
        """Start the process and wait until it serves."""
        self.process.start(wait=False)
        # With `TLS_ALONE`, the HTTP endpoints are on another port, so the HTTP readiness check cannot be used.
        if self.door != TLS_ALONE:
            self.process.wait_ready(seconds_max)
        self.channel = self._open_channel()
        if not is_reached(self.channel, seconds_max):
            raise ProcessFailedError(f"not reached after {seconds_max} s\n{self.process.log_tail()}")

    def _open_channel(self) -> grpc.Channel:
        options = [("grpc.max_receive_message_length", -1)]
        if self._authority is None:
            return grpc.insecure_channel(self.endpoint, options=options)
        credentials = grpc.ssl_channel_credentials(self._authority.file.read_bytes())
        return grpc.secure_channel(self.endpoint, credentials, options=options)

    def enable_users(self, key: bytes) -> None:
        """Turn on users; from now on the load comes from one who is logged in and may read and write this key."""
        self._root_token, self.token = users.enable(self.channel, key)

    def call(self, path: str, request: bytes, *, token: str = "") -> bytes:
        """Make one unary call, as root unless a token says who asks.

        Raises:
            grpc.RpcError: the server refused.
        """
        token = token or self._root_token
        metadata = [("token", token)] if token else []
        answer: bytes = self.channel.unary_unary(path)(request, timeout=CALL_SECONDS_MAX, metadata=metadata)
        return answer

    def status(self) -> rpc_pb2.StatusResponse:
        """What it says of itself."""
        return rpc_pb2.StatusResponse.FromString(self.call("/etcdserverpb.Maintenance/Status", b""))

    def revision(self) -> int:
        """The store's current revision."""
        request = rpc_pb2.RangeRequest(key=b"\0", serializable=True)
        answer = self.call("/etcdserverpb.KV/Range", request.SerializeToString())
        return int(rpc_pb2.RangeResponse.FromString(answer).header.revision)

    def count(self) -> int:
        """How many keys there are."""
        request = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0", count_only=True)
        answer = self.call("/etcdserverpb.KV/Range", request.SerializeToString())
        return int(rpc_pb2.RangeResponse.FromString(answer).count)

    def resident_bytes(self) -> int:
        """Resident memory of the process."""
        return resident_bytes(self.process.pid)

    def disk_bytes(self) -> int:
        """Blocks that its directory occupies."""
        return sum(path.stat().st_blocks * 512 for path in self.directory.rglob("*") if path.is_file())

    def metric_buckets(self, name: str) -> dict[float, float]:
        """The cumulative buckets of a histogram of ``/metrics``; empty if there is none."""
        with urllib.request.urlopen(f"{self.url}/metrics", timeout=10, context=self.process.context) as response:
            text = response.read().decode()
        found = re.findall(rf'^{name}_bucket{{le="([^"]+)"}} (\S+)$', text, re.MULTILINE)
        return {float(bound): float(count) for bound, count in found}

    def close(self) -> None:
        """End it and remove its directory."""
        self.channel.close()
        self.process.stop()
        self.process.close()
        shutil.rmtree(self.directory, ignore_errors=True)


class BenchCluster(BenchServer):
    """A cluster of one of the two; the leader is the member that gets the load and whose figures are read."""

    def __init__(self, kind: str, directory: Path, size: int) -> None:
        args = [f"--quota-backend-bytes={QUOTA_BYTES}"]
        self._cluster = ClusterProcesses(PROGRAMS[kind], size, args=args, directory=directory)
        try:
            self._launch()
            super().__init__(kind, directory)
        except BaseException:
            self._cluster.__exit__(None, None, None)
            raise

    def _launch(self) -> None:
        """Start the members, and wait until they serve."""
        self._cluster.start()

    def admit(self, uses: Iterable[RecipeUse]) -> Tls | None:
        """Let clients use some recipes, and return the TLS settings that they need. An open cluster needs neither."""
        return None

    def _make_process(self) -> ServerProcess:
        return next(iter(self._cluster.members.values()))

    def start(self, seconds_max: float = 300.0) -> None:
        """Turn to the leader."""
        deadline = time.monotonic() + seconds_max
        while time.monotonic() < deadline:
            for member in self._cluster.members.values():
                self._turn_to(member)
                status = self.status()
                if status.leader == status.header.member_id:
                    return
                self.channel.close()
            time.sleep(0.1)
        raise TimeoutError(f"{self.kind}: no leader after {seconds_max} s")

    def _turn_to(self, member: MemberProcess) -> None:
        self.process = member
        self.channel = self._open_channel()

    @property
    def urls(self) -> list[str]:
        """Where clients of all members connect, the leader first."""
        others = [member.client_url for member in self._cluster.members.values() if member is not self.process]
        return [self.url, *others]

    @property
    def pids(self) -> list[int]:
        """The processes of all members."""
        return [member.pid for member in self._cluster.members.values()]

    def stop_follower(self) -> MemberProcess:
        """End a member that does not lead."""
        follower = next(member for member in self._cluster.members.values() if member is not self.process)
        follower.stop()
        return follower

    def catch_up(self, follower: MemberProcess) -> None:
        """Start a member again and wait until it has all that the leader had when it began to serve."""
        follower.start()
        revision = self.revision()
        with grpc.insecure_channel(follower.endpoint) as channel:
            request = rpc_pb2.RangeRequest(key=b"\0", serializable=True).SerializeToString()
            call = channel.unary_unary("/etcdserverpb.KV/Range")
            while rpc_pb2.RangeResponse.FromString(call(request, timeout=CALL_SECONDS_MAX)).header.revision < revision:
                time.sleep(0.02)

    def close(self) -> None:
        """End it and remove its directory."""
        self.channel.close()
        self._cluster.__exit__(None, None, None)
        shutil.rmtree(self.directory, ignore_errors=True)
