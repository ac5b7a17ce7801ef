"""haproxy or nginx as a load balancer in front of the members.

Each sends new connections or streams to the members that work, and never closes an open one. So a client has to leave a
faulty member by itself. In TCP mode, haproxy behaves like a Kubernetes Service. In HTTP/2 mode, both proxies answer the
client's pings themselves, so a black-holed member leaves nothing but a silent stream.
"""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.campaigns.network.faults import Route, Target
from tests.kvserver.cluster.machines import JoiningProcess
from tests.kvserver.cluster.namespaces import Host
from tests.kvserver.web.proxies import installed
from tests.support.waiting import until

PORT = 2379

_HAPROXY = """
global
    maxconn 200
    stats socket {ready} level admin
    log stdout format iso local0
listen members
    bind {address} {bind_options}
    mode {mode}
    log global
    option tcplog
    balance roundrobin
    option redispatch 1
    timeout connect 500ms
    timeout check 3s
    timeout client 1h
    timeout server 1h
    option httpchk GET /readyz
    default-server check inter 1s fall 3 rise 1 check-ssl ca-file {ca} crt {identity} {server_options}
{servers}
"""

_TCP_MODE = {"mode": "tcp", "bind_options": "", "server_options": ""}
_HTTP2_MODE = {"mode": "http", "bind_options": "proto h2", "server_options": "ssl alpn h2 check-alpn http/1.1"}

_NGINX = """
daemon off;
master_process off;
pid {ready};
events {{}}
http {{
    access_log off;
    client_body_temp_path {home}; proxy_temp_path {home};
    fastcgi_temp_path {home}; uwsgi_temp_path {home}; scgi_temp_path {home};
    upstream members {{
{servers}
    }}
    server {{
        listen {address} http2;
        client_body_timeout 1h;
        client_max_body_size 0;
        location / {{
            grpc_pass grpcs://members;
            grpc_ssl_certificate {identity};
            grpc_ssl_certificate_key {identity};
            grpc_ssl_protocols TLSv1.2 TLSv1.3;
            grpc_connect_timeout 1s;
            grpc_read_timeout 1h;
            grpc_send_timeout 1h;
        }}
    }}
}}
"""


class Balancer:
    """The balancer of one trial. Until :meth:`use_all_members`, it sends everything to the target's member.

    In HTTP/2 mode it accepts plaintext, and presents the administrator's certificate to the members.

    Args:
        path: The name of its files, without a suffix.
    """

    def __init__(self, route: Route, host: Host, target: Target, path: Path) -> None:
        self._route = route
        self._host = host
        self._target = target
        self._path = path
        # This file appears when the proxy listens. It is haproxy's control socket, or nginx's pid file.
        self._ready = path.with_suffix(".ready")

    @contextmanager
    def running(self) -> Iterator[None]:
        is_nginx = self._route is Route.NGINX
        program = [installed("nginx") or "nginx", "-e", "stderr", "-c"] if is_nginx else ["haproxy", "-db", "-f"]
        command = [*self._host.prefix, *program, str(self._write_config())]
        log_path = self._path.with_suffix(".log")
        with log_path.open("wb") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
            try:
                until(self._ready.exists, log_path.read_text)
                yield
            finally:
                process.kill()

    def _write_config(self) -> Path:
        admin = self._target.member.admin_env()
        identity = self._path.with_suffix(".pem")
        identity.write_text(Path(admin["ETCDCTL_CERT"]).read_text() + Path(admin["ETCDCTL_KEY"]).read_text())
        fields = {"ready": self._ready, "address": f"{self._host.host}:{PORT}", "identity": identity}
        servers = "\n".join(map(self._server_line, (self._target.member, *self._target.peers)))
        if self._route is Route.NGINX:
            text = _NGINX.format(home=self._path.parent, servers=servers, **fields)
        else:
            mode = _HTTP2_MODE if self._route.ends_http2 else _TCP_MODE
            text = _HAPROXY.format(ca=admin["ETCDCTL_CACERT"], servers=servers, **fields, **mode)
        config = self._path.with_suffix(".cfg")
        config.write_text(text)
        return config

    def _server_line(self, member: JoiningProcess) -> str:
        is_first = member is self._target.member
        if self._route is Route.NGINX:
            return f"        server {member.host}:{member.port}{'' if is_first else ' backup'};"
        return f"    server {member.name} {member.host}:{member.port} weight {int(is_first)}"

    def use_all_members(self) -> None:
        # nginx has no control socket. It turns to its backup servers when it cannot connect to the target's member.
        if self._route is Route.NGINX:
            return
        for peer in self._target.peers:
            with socket.socket(socket.AF_UNIX) as control:
                control.connect(str(self._ready))
                control.sendall(f"set weight members/{peer.name} 1\n".encode())
                error = control.recv(1024).strip()
            assert not error, error
