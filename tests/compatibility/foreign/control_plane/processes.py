"""The processes of a control plane: three members with TLS, API server, controller manager, scheduler, and kwok."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path

from tests import CACHE
from tests.compatibility.foreign.control_plane.api import PATIENCE_SECONDS, KubernetesApi, attempts
from tests.support.certificates import TestAuthority
from tests.support.clusters import MemberProcess
from tests.support.etcd import etcdctl_environment, newest
from tests.support.processes import free_port

KUBERNETES_VERSION = "1.34"
KWOK_VERSION = "0.7.0"
KUBERNETES = CACHE / f"kubernetes-{KUBERNETES_VERSION}" / "bin"
KWOK = CACHE / f"kwok-{KWOK_VERSION}" / "kwok"


def install() -> None:
    """Put Kubernetes and kwok, which plays its nodes, into the user's cache directory, unless they are there."""
    if not (KUBERNETES / "kube-scheduler").exists():
        where = [f"--prefix={KUBERNETES.parent}", "--override-channels", "--channel=conda-forge"]
        subprocess.run(["micromamba", "create", "-y", *where, f"kubernetes-server={KUBERNETES_VERSION}"], check=True)
    if not KWOK.exists():
        print("Compiling kwok, which takes minutes.", flush=True)
        environment = {**os.environ, "GOBIN": str(KWOK.parent)}
        subprocess.run(["go", "install", f"sigs.k8s.io/kwok/cmd/kwok@v{KWOK_VERSION}"], env=environment, check=True)


class ControlPlane:
    """Kubernetes and its store, on loopback ports.

    Args:
        folder: for certificates, data and logs.
        server: the command of a member.
        tool: the command that has ``snapshot restore`` for it.
    """

    def __init__(self, folder: Path, server: Sequence[str], tool: Sequence[str]) -> None:
        self.folder = folder
        self._tool = tool
        self._port = free_port()
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._kwok_read_bytes = 0
        authority = TestAuthority(folder)
        self._ca, self._server, self._client = authority.file, authority.server(), authority.client()
        self.api = KubernetesApi(self._port, authority.context(self._client))
        tls = []
        for side in ("", "peer-"):
            tls += [*self._server.flags(side), f"--{side}trusted-ca-file={self._ca}", f"--{side}client-cert-auth"]
        self.members = [MemberProcess(server, name, args=tls, data_dir=folder / name) for name in ("m1", "m2", "m3")]
        for member in self.members:
            member.context = authority.context(self._client)
            member.peer_url = member.peer_url.replace("http:", "https:")
            member.log_path = folder / f"{member.name}.log"
        for member in self.members:
            member.initial = ["--initial-cluster=" + ",".join(f"{one.name}={one.peer_url}" for one in self.members)]
        self._urls = ",".join(member.client_url for member in self.members)

    def start(self) -> None:
        """Start everything, and wait until the API server is ready."""
        for member in self.members:
            member.start(wait=False)
        for member in self.members:
            member.wait_ready(PATIENCE_SECONDS)
        self._spawn(
            KUBERNETES / "kube-apiserver",
            f"--etcd-servers={self._urls}",
            f"--etcd-cafile={self._ca}",
            f"--etcd-certfile={self._client.cert}",
            f"--etcd-keyfile={self._client.key}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            # Disable the endpoint reconciler, because it rejects a loopback address.
            "--endpoint-reconciler-type=none",
            f"--secure-port={self._port}",
            f"--tls-cert-file={self._server.cert}",
            f"--tls-private-key-file={self._server.key}",
            f"--client-ca-file={self._ca}",
            f"--service-account-issuer=https://127.0.0.1:{self._port}",
            f"--service-account-key-file={self._server.cert}",
            f"--service-account-signing-key-file={self._server.key}",
            "--service-cluster-ip-range=10.96.0.0/24",
            # Disable the watch cache for ConfigMaps, so that the pages of a long list are read from the store.
            "--watch-cache-sizes=configmaps#0",
        )
        self.wait_for("the API server", self.api.is_ready)
        access = f"--kubeconfig={self._write_kubeconfig()}"
        common = [access, "--secure-port=0", "--leader-elect=false", "--kube-api-qps=200", "--kube-api-burst=200"]
        self._spawn(KUBERNETES / "kube-scheduler", *common)
        self._spawn(
            KUBERNETES / "kube-controller-manager",
            *common,
            f"--flex-volume-plugin-dir={self.folder / 'plugins'}",
            f"--node-monitor-grace-period={PATIENCE_SECONDS}s",
        )
        self._spawn(KWOK, access, "--manage-all-nodes", "--node-lease-duration-seconds=40", "--cidr=10.244.0.1/16")

    def _write_kubeconfig(self) -> Path:
        entries = {
            "cluster": {"server": f"https://127.0.0.1:{self._port}", "certificate-authority": str(self._ca)},
            "user": {"client-certificate": str(self._client.cert), "client-key": str(self._client.key)},
            "context": {"cluster": "test", "user": "test"},
        }
        lists = {f"{kind}s": [{"name": "test", kind: entry}] for kind, entry in entries.items()}
        path = self.folder / "kubeconfig"
        path.write_text(json.dumps({"apiVersion": "v1", "kind": "Config", "current-context": "test", **lists}))
        return path

    def _spawn(self, program: Path, *flags: str) -> None:
        # Do not pass on the caller's environment and home directory, because they may point to a real Kubernetes
        # cluster.
        with (self.folder / f"{program.name}.log").open("ab") as log:
            self._running[program.name] = subprocess.Popen(
                [program, *flags], stdout=log, stderr=log, cwd=self.folder, env={"HOME": str(self.folder)}
            )

    def wait_for(self, what: str, is_there: Callable[[], object]) -> None:
        """Wait for a state; no part of Kubernetes may end meanwhile."""
        for _ in attempts(what):
            ended = [name for name, process in self._running.items() if process.poll() is not None]
            assert not ended, f"{ended} ended before {what}"
            if is_there():
                return
            if KWOK.name in self._running:
                self._remind_kwok()

    def _remind_kwok(self) -> None:
        """Touch the pods for which a write of kwok failed, as in an election: unlike a kubelet, it gives up then."""
        with (self.folder / f"{KWOK.name}.log").open("rb") as log:
            log.seek(self._kwok_read_bytes)
            lines = log.read().rpartition(b"\n")[0]
        self._kwok_read_bytes += len(lines)
        for namespace, pod, reason in re.findall(r'"pod":"(.*?)/(.*?)".*"err":"(.*)"', lines.decode()):
            if "not found" not in reason:
                self.api.repeated.append(f"kwok's failure: {reason.partition(': ')[2]}")
                touch = {"metadata": {"annotations": {"reminder": str(self._kwok_read_bytes)}}}
                self.api.call("PATCH", f"/api/v1/namespaces/{namespace}/pods/{pod}", touch, missing_ok=True)

    def etcdctl(self, *arguments: str, member: MemberProcess | None = None) -> str:
        """Return what genuine etcdctl prints, of one member or all."""
        access = [f"--cacert={self._ca}", f"--cert={self._client.cert}", f"--key={self._client.key}"]
        patience = [f"--{kind}-timeout={PATIENCE_SECONDS}s" for kind in ("dial", "command", "keepalive")]
        environment = etcdctl_environment(member.client_url if member else self._urls)
        return _output_of([newest().etcdctl, *access, *patience, *arguments], environment)

    def leader(self) -> MemberProcess:
        """Return the member that leads, once there is one."""
        members = {member.client_url: member for member in self.members}
        return next(
            members[row["Endpoint"]]
            for _ in attempts("a leader")
            for row in json.loads(self.etcdctl("endpoint", "status", "-w", "json"))
            if row["Status"].get("leader") == row["Status"]["header"]["member_id"]
        )

    def restore(self, snapshot: Path) -> None:
        """End everything, lose the members' data, and start again from a snapshot."""
        self.close()
        for member in self.members:
            shutil.rmtree(member.data_dir)
            place = [f"--name={member.name}", f"--initial-advertise-peer-urls={member.peer_url}", *member.initial]
            store = [f"--data-dir={member.data_dir}", "--bump-revision=1000000000", "--mark-compacted"]
            _output_of([*self._tool, "snapshot", "restore", str(snapshot), *place, *store])
        self.start()

    def close(self) -> None:
        """Kill all processes."""
        self.api.disconnect()
        while self._running:
            _, process = self._running.popitem()
            process.kill()
            process.wait()
        for member in self.members:
            member.kill()


def _output_of(command: list[str], environment: dict[str, str] | None = None) -> str:
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}: {done.stderr}"
    return done.stdout
