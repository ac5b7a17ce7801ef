"""A program that checks that nginx and haproxy pass a put, JSON, and watches that are idle for 70 s to a node.

Both end TLS and speak TLS to the node. Their timeouts are raised: nginx by itself ends a stream that is silent for a
minute, whatever the server is.
"""

from __future__ import annotations

import json
import os
import shutil
import tempfile
import time
import urllib.request
from base64 import b64encode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from http.client import HTTPResponse
from pathlib import Path
from queue import SimpleQueue

import grpc

from kvserver.proto.rpc_pb2 import PutRequest, WatchRequest, WatchResponse
from tests.support.certificates import Pair, TestAuthority
from tests.support.processes import NodeProcess, ServerProcess

IDLE_SECONDS = 70

NGINX = """
daemon off;
master_process off;
pid {home}/pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path {home}; proxy_temp_path {home};
    fastcgi_temp_path {home}; uwsgi_temp_path {home}; scgi_temp_path {home};
    server {{
        listen 127.0.0.1:{port} ssl http2;
        ssl_certificate {home}/pair.pem;
        ssl_certificate_key {home}/pair.pem;
        client_body_timeout 1h;
        client_max_body_size 0;
        location ~ ^/(etcdserverpb|v3lockpb|v3electionpb|grpc)\\. {{
            grpc_pass grpcs://{node};
            grpc_read_timeout 1h;
            grpc_send_timeout 1h;
        }}
        location / {{
            proxy_pass https://{node};
            proxy_http_version 1.1;
            proxy_set_header Upgrade $http_upgrade;
            proxy_set_header Connection $http_connection;
            proxy_set_header Host $http_host;
            proxy_set_header X-Forwarded-Proto $scheme;
            proxy_buffering off;
            proxy_read_timeout 1h;
        }}
    }}
}}
"""

HAPROXY = """
global
    maxconn 100
listen clients
    mode http
    option abortonclose
    http-request set-header X-Forwarded-Proto https if {{ ssl_fc }}
    timeout connect 30s
    timeout client 1h
    timeout server 1h
    bind 127.0.0.1:{port} ssl crt {home}/pair.pem alpn h2,http/1.1
    server node {node} ssl ca-file {authority} alpn h2,http/1.1
"""

PROXIES = {"nginx": (NGINX, ("-e", "stderr", "-c")), "haproxy": (HAPROXY, ("-db", "-f"))}
"""By program: its configuration, and the flags before that file's name."""


def installed(name: str) -> str | None:
    """Return the path of a program, also one that Debian keeps from the path of ordinary users."""
    return shutil.which(name, path=os.pathsep.join([*os.get_exec_path(), "/usr/sbin"]))


@dataclass
class SecureNode:
    """A running node that speaks TLS."""

    process: NodeProcess
    authority: TestAuthority
    pair: Pair


@contextmanager
def secure_node(directory: Path) -> Iterator[SecureNode]:
    authority = TestAuthority(directory)
    pair = authority.server()
    process = NodeProcess(args=pair.flags())
    process.context = authority.context()
    with process:
        yield SecureNode(process, authority, pair)


class Proxy(ServerProcess):
    """One of :data:`PROXIES` in front of a node; ready when it passes ``/health``."""

    def __init__(self, name: str, node: SecureNode) -> None:
        super().__init__()
        self.context = node.authority.context()
        text, flags = PROXIES[name]
        home = self.data_dir
        home.mkdir()
        (home / "pair.pem").write_bytes(node.pair.cert.read_bytes() + node.pair.key.read_bytes())
        (home / "conf").write_text(
            text.format(home=home, port=self.port, node=node.process.endpoint, authority=node.authority.file)
        )
        self.args = [installed(name) or name, *flags, str(home / "conf")]

    def command(self) -> list[str]:
        """Return the command line."""
        return self.args


def check_through(name: str, node: SecureNode, idle_seconds: float) -> None:
    """Watch by gRPC and JSON, stay idle, then put by both. Nothing here opens a broken stream anew."""
    key = name.encode()
    key_text = b64encode(key).decode()
    patience = idle_seconds + 30
    credentials = grpc.ssl_channel_credentials(node.authority.file.read_bytes())
    requests: SimpleQueue[bytes | None] = SimpleQueue()
    with Proxy(name, node) as proxy, grpc.secure_channel(proxy.endpoint, credentials) as channel:

        def post(path: str, body: object) -> HTTPResponse:
            url = proxy.client_url + path
            return urllib.request.urlopen(url, json.dumps(body).encode(), timeout=patience, context=proxy.context)

        requests.put(WatchRequest(create_request={"key": key}).SerializeToString())
        watch = channel.stream_stream("/etcdserverpb.Watch/Watch", response_deserializer=WatchResponse.FromString)
        answers = watch(iter(requests.get, None), timeout=patience)
        try:
            with post("/v3/watch", {"create_request": {"key": key_text}}) as lines:
                assert next(answers).created
                assert json.loads(lines.readline())["result"]["created"]
                time.sleep(idle_seconds)
                channel.unary_unary("/etcdserverpb.KV/Put")(PutRequest(key=key, value=b"1").SerializeToString(), 30)
                assert next(answers).events[0].kv.value == b"1"
                assert json.loads(lines.readline())["result"]["events"][0]["kv"]["value"] == "MQ=="
            with post("/v3/kv/put", {"key": key_text, "value": "Mg==", "prev_kv": True}) as answer:
                assert json.load(answer)["prev_kv"]["value"] == "MQ=="
            assert next(answers).events[0].kv.value == b"2"
        finally:
            requests.put(None)


def main() -> None:
    """Run."""
    with tempfile.TemporaryDirectory() as home, secure_node(Path(home)) as node, ThreadPoolExecutor() as threads:
        checks = {name: threads.submit(check_through, name, node, IDLE_SECONDS) for name in PROXIES}
        for name, check in checks.items():
            check.result()
            print(f"{name} passed puts and watches by gRPC and JSON, after {IDLE_SECONDS} s of silence")


if __name__ == "__main__":
    main()
