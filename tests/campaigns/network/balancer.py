"""haproxy as a TCP load balancer in front of the members.

Like a Kubernetes Service, it sends new connections to the members that are ready, and never closes an open one. So a
client has to leave a faulty member by itself.
"""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.campaigns.network.faults import Target
from tests.kvserver.cluster.namespaces import Host
from tests.support.waiting import until

PORT = 2379

_CONFIG = """
global
    maxconn 200
    stats socket {control} level admin
    log stdout format iso local0
listen members
    bind {address}
    mode tcp
    log global
    option tcplog
    balance roundrobin
    option redispatch 1
    timeout connect 500ms
    timeout check 3s
    timeout client 1h
    timeout server 1h
    option httpchk GET /readyz
    default-server check inter 1s fall 3 rise 1 check-ssl ca-file {ca} crt {identity}
"""


class Balancer:
    """The balancer of one trial. Until :meth:`use_all_members`, it sends every connection to the target's member.

    Args:
        path: The name of its files, without a suffix.
    """

    def __init__(self, host: Host, target: Target, path: Path) -> None:
        self._host = host
        self._target = target
        self._path = path
        self._control = path.with_suffix(".sock")

    @contextmanager
    def running(self) -> Iterator[None]:
        command = [*self._host.prefix, "haproxy", "-db", "-f", str(self._write_config())]
        log_path = self._path.with_suffix(".log")
        with log_path.open("wb") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
            try:
                until(self._control.exists, log_path.read_text)
                yield
            finally:
                process.kill()

    def _write_config(self) -> Path:
        admin = self._target.member.admin_env()
        identity = self._path.with_suffix(".pem")
        identity.write_text(Path(admin["ETCDCTL_CERT"]).read_text() + Path(admin["ETCDCTL_KEY"]).read_text())
        address = f"{self._host.host}:{PORT}"
        text = _CONFIG.format(control=self._control, address=address, ca=admin["ETCDCTL_CACERT"], identity=identity)
        for member in (self._target.member, *self._target.peers):
            weight = 1 if member is self._target.member else 0
            text += f"    server {member.name} {member.host}:{member.port} weight {weight}\n"
        config = self._path.with_suffix(".cfg")
        config.write_text(text)
        return config

    def use_all_members(self) -> None:
        for peer in self._target.peers:
            with socket.socket(socket.AF_UNIX) as control:
                control.connect(str(self._control))
                control.sendall(f"set weight members/{peer.name} 1\n".encode())
                error = control.recv(1024).strip()
            assert not error, error
