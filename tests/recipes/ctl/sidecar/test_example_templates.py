"""The templates in ``examples/templates``, read by the programs that they are for."""

from __future__ import annotations

import http.client
import io
import json
import os
import re
import socket
import tempfile
import threading
from collections.abc import Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from recipes.ctl.cli import main
from recipes.sync import Client, Delete, Put
from recipes.testing import EmbeddedNode
from tests.recipes.ctl.sidecar import traffic
from tests.recipes.ctl.sidecar.conftest import Hosts
from tests.recipes.ctl.sidecar.daemons import PATH, SECONDS, TEMPLATES, Daemons, listens, needs
from tests.support.processes import free_port
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

PGBOUNCER = """[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = trust
auth_file = users
%include out
"""


@pytest.fixture
def site() -> Iterator[tuple[Client, Daemons]]:
    with tempfile.TemporaryDirectory() as folder, EmbeddedNode() as node:
        # pgbouncer refuses to run as root, so another user must be able to read the folder.
        os.chmod(folder, 0o755)
        with Client(node.endpoint, timeout=SECONDS) as kv, Daemons(Path(folder), node.endpoint) as daemons:
            yield kv, daemons


def follow(daemons: Daemons, template: str, check: str, signal: str, program: str, **environ: str) -> None:
    """Start kvctl, and the program when its file is there."""
    flags = [f"--check={check}", f"--reload=! test -s pid || kill -{signal} $(cat pid)", "--wait=10ms", "--mode=644"]
    daemons.start("kvctl", "template", f"{TEMPLATES / template}:out", *flags, PATRONI_SCOPE="orders", **environ)
    until(lambda: "wrote" in daemons.log())
    (daemons.folder / "pid").write_text(str(daemons.start(*program.split()).pid))


def lead(kv: Client, port: int) -> None:
    """Make a port the only instance of ``web`` and ``db``, and Patroni's leader."""
    place = f"127.0.0.1:{port}"
    member = {"conn_url": f"postgres://{place}/postgres", "api_url": f"http://{place}/patroni"}
    instances = [Put(f"services/{name}/a", json.dumps({"address": place})) for name in ("web", "db")]
    patroni = [Put(f"/service/orders/members/m{port}", json.dumps(member)), Put("/service/orders/leader", f"m{port}")]
    kv.txn(then=instances + patroni)


@needs("haproxy")
@pytest.mark.parametrize("template", ["haproxy.cfg.j2", "haproxy-patroni.cfg.j2"])
def test_haproxy_template_routes_to_the_current_leader(site: tuple[Client, Daemons], template: str) -> None:
    kv, daemons = site

    class Member(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            role = "/primary" if self.server is leader else "/replica"
            self.send_response(200 if self.path in ("/", role) else 503, str(self.server.server_port))
            self.end_headers()

    def member_at(port: int) -> int:
        try:
            with closing(http.client.HTTPConnection("127.0.0.1", port, SECONDS)) as connection:
                connection.request("GET", "/")
                with connection.getresponse() as response:
                    return int(response.reason) if response.status == 200 else 0
        except OSError:
            # haproxy is still starting, or has no healthy backend.
            return 0

    def reached(port: int) -> set[int]:
        return {member_at(port) for _ in range(4)}

    first, second = (daemons.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Member)) for _ in range(2))
    for server in (first, second):
        threading.Thread(target=server.serve_forever, args=[0.02]).start()
        daemons.callback(server.shutdown)
    leader, port, replicas = first, free_port(), free_port()
    lead(kv, first.server_port)
    environ = {"LISTEN": f"127.0.0.1:{port}", "LISTEN_REPLICAS": f"127.0.0.1:{replicas}"}
    follow(daemons, template, "haproxy -c -f {file}", "USR2", "haproxy -W -db -n 100 -f out", **environ)
    until(lambda: reached(port) == {first.server_port} and "Loading success" in daemons.log())
    leader = second
    lead(kv, second.server_port)
    until(lambda: reached(port) == {second.server_port})
    if "patroni" in template:
        until(lambda: reached(replicas) == {first.server_port})


@needs("pgbouncer")
@pytest.mark.parametrize("template", ["pgbouncer.ini.j2", "pgbouncer-patroni.ini.j2"])
def test_pgbouncer_template_routes_to_the_current_leader(site: tuple[Client, Daemons], template: str) -> None:
    kv, daemons = site
    port = free_port()
    (daemons.folder / "users").write_text('"app" ""\n')
    (daemons.folder / "pgbouncer.ini").write_text(PGBOUNCER.format(port=port))
    first, second = (daemons.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2))

    def check_login_reaches(database: socket.socket, name: bytes) -> None:
        startup = b"\0\3\0\0user\0app\0database\0" + name + b"\0\0"
        until(lambda: listens(port))
        client = daemons.enter_context(socket.create_connection(("127.0.0.1", port)))
        client.sendall((len(startup) + 4).to_bytes(4) + startup)
        database.settimeout(SECONDS)
        assert daemons.enter_context(database.accept()[0]).recv(100)

    lead(kv, first.getsockname()[1])
    follow(daemons, template, "", "HUP", f"pgbouncer {'' if os.getuid() else '-u nobody'} pgbouncer.ini")
    check_login_reaches(first, b"shop")
    lead(kv, second.getsockname()[1])
    until(lambda: "SIGHUP" in daemons.log())
    check_login_reaches(second, b"mail")


def render(daemons: Daemons, template: str, check: str = "") -> str:
    """Write a file in this process, where the fixture ``hosts`` applies."""
    said, path = io.BytesIO(), daemons.folder / "web.conf"
    command = [
        "template",
        f"{TEMPLATES / template}:{path}",
        "--once",
        f"--check={check}",
        f"--command-timeout={SECONDS}s",
    ]
    environ = {
        "PATH": PATH,
        "KVCTL_ENDPOINTS": daemons.endpoint,
        "PATRONI_SCOPE": "orders",
        "LISTEN": f"127.0.0.1:{free_port()}",
    }
    assert main(command, io.BytesIO(), said, said, environ) == 0, said.getvalue()
    return path.read_text()


@needs("haproxy", "nginx")
def test_example_proxy_config_templates_skip_unresolvable_hosts_and_keep_backend_weights(
    site: tuple[Client, Daemons], hosts: Hosts
) -> None:
    kv, daemons = site
    hosts.update({"b.test": ["::1", "127.0.0.2"], "c.test": ["127.0.0.4", "127.0.0.3"]})
    for name, weight in (("a", 1), ("b", 0.01), ("c", 0.99)):
        member = {"conn_url": f"postgres://{name}.test/postgres", "api_url": f"http://{name}.test/patroni"}
        kv.put(f"/service/orders/members/{name}", json.dumps(member))
        for service in ("web", "db"):
            kv.put(f"services/{service}/{name}", json.dumps({"address": f"{name}.test:80", "weight": weight}))
    (daemons.folder / "nginx.conf").write_text(traffic.NGINX)
    haproxy, nginx = "haproxy -c -f {file}", f"nginx -p {daemons.folder} -e errors -c nginx.conf -t"
    for template, check in (("haproxy.cfg.j2", haproxy), ("nginx.conf.j2", nginx)):
        weights = re.findall(r"(\S+):80 weight.(\d+)", render(daemons, template, check))
        assert weights == [("127.0.0.2", "2"), ("127.0.0.3", "99"), ("127.0.0.4", "99")]
    servers = re.findall(r" server (\w+ \S+)", render(daemons, "haproxy-patroni.cfg.j2", haproxy))
    assert servers == ["b 127.0.0.2:5432", "c 127.0.0.3:5432"] * 2
    assert "host=b.test port=80" in render(daemons, "pgbouncer.ini.j2")


@pytest.mark.slow
@needs("prometheus")
def test_prometheus_scrapes_the_registered_instances_with_their_labels(site: tuple[Client, Daemons]) -> None:
    kv, daemons = site
    port = free_port()
    # Prometheus serves metrics itself, so its own address stands in for the instances.
    itself = f"127.0.0.1:{port}"
    metadata = {"k8s.io/zóne": 'a "b"', "metrics_port": str(port), "metrics_path": "/metrics"}
    shop = {"address": "127.0.0.1:1", "version": "1.2", "tags": ["eu", "blue"], "metadata": metadata}
    kv.put("services/shop/a", json.dumps(shop))
    kv.put("services/socket/a", json.dumps({"address": "/run/app.sock"}))
    scrape = {"job_name": "services", "scrape_interval": "1s", "file_sd_configs": [{"files": ["out.json"]}]}
    (daemons.folder / "prometheus.yml").write_text(json.dumps({"scrape_configs": [scrape]}))
    daemons.start("kvctl", "template", f"{TEMPLATES}/prometheus.json.j2:out.json", "--wait=10ms")
    until(lambda: "wrote" in daemons.log(), daemons.log)
    daemons.start(
        "prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={itself}"
    )
    until(lambda: "ready to receive web requests" in daemons.log(), daemons.log)

    def scraped() -> list[dict[str, str]]:
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=SECONDS)) as api:
            api.request("GET", "/api/v1/targets")
            targets = json.load(api.getresponse())["data"]["activeTargets"]
        return [{**target["labels"], "health": target["health"]} for target in targets]

    common = {"instance": itself, "health": "up"}
    labels = {"job": "shop", "version": "1.2", "tags": ",blue,eu,", "meta_k8s_io_z_ne": 'a "b"'}
    until(lambda: scraped() == [labels | common], lambda: str(scraped()))
    kv.txn(then=[Delete("services/shop/a"), Put("services/stock/a", json.dumps({"address": itself}))])
    until(lambda: scraped() == [{"job": "stock"} | common], lambda: str(scraped()))


@needs("nginx", "php")
def test_nginx_with_a_generated_config_fails_at_most_one_request_when_a_backend_is_killed(tmp_path: Path) -> None:
    counts = traffic.run(tmp_path, hurry=True)
    assert counts["failed calls"] <= 1
    assert counts["failed attempts at the stopped one"] == 0
