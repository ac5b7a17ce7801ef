"""``kvctl dns``: its answers as bytes, its sockets, its flags."""

from __future__ import annotations

import asyncio
import io
import json
import socket
import sys
from ipaddress import ip_address
from pathlib import Path

import dns.asyncquery
import dns.message
import dns.rrset
import pytest
from dns.flags import Flag
from dns.opcode import Opcode
from dns.rcode import Rcode
from hypothesis import given, settings
from hypothesis import strategies as st

from recipes.ctl.cli import main
from recipes.ctl.sidecar.dns import listener, responder
from recipes.ctl.sidecar.dns.responder import DnsResponder
from recipes.ctl.sidecar.dns.zone import ServiceZone
from recipes.ctl.sidecar.resolver import IpAddress
from recipes.sync import Client
from recipes.testing import EmbeddedNode
from tests.recipes.ctl.sidecar.daemons import SECONDS, Daemons, addresses
from tests.support.processes import refusing_port
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def record(address: str, **more: object) -> bytes:
    return json.dumps({"address": address, **more}).encode()


RECORDS = {
    "services/web/a": record(
        "10.0.0.1:80", tags=["Blue", "v1.2.3"], version="2", metadata={"zone": "a", "long": "x" * 300}
    ),
    "services/web/b": record("http://10.0.0.2/shop", weight=2),
    "services/web/c": record("[fd00::1]:82"),
    "services/web/d": record("10.0.0.4:80", status="draining"),
    "services/web/e": b"{",
    "services/twins/a": record("10.0.0.1:80", weight=1000),
    "services/twins/b": record("10.0.0.1:81", weight=500),
    "services/db/a": record("db.example.com:5432"),
    "services/shop/a": record("blue.web.service.kv:80"),
    "services/shop/b": record("db.service.kv.:80"),
    "services/shop/c": record("shop.service.kv:80"),
    "services/shop/d": record("unknown.test:80"),
    "services/shop/e": record("10.0.0.5:80"),
    "services/canary/a": record("10.0.0.1:80"),
    "services/canary/b": record("10.0.0.1:81", weight=0.01),
    "services/Mail.EU/a": record("fd00::2"),
    "services/odd/a": record("/run/odd.sock"),
    "services/odd/b": record("a..b:1"),
    "services/odd/c": record("host:99999"),
    "services/down/a": record("10.0.0.9:80", status="down"),
}
SOA = "ns.kv. hostmaster.kv. 1 3600 600 86400 5"
IPV6 = "fd000000000000000000000000000001.addr.kv."
WEB = ["1 2560 80 0a000001.addr.kv.", f"1 2560 82 {IPV6}", "1 5120 80 0a000002.addr.kv."]


def resolve(host: str) -> list[IpAddress]:
    return [ip_address("192.0.2.1"), ip_address("fd00::9")] if host == "db.example.com" else []


def loaded(records: dict[str, bytes | None] = RECORDS) -> DnsResponder:
    server = DnsResponder(ServiceZone("kv", 5, resolve))
    server.update(records)
    return server


def ask(server: DnsResponder, name: str, kind: str = "A", *, tcp: bool = False, **more: object) -> dns.message.Message:
    query = dns.message.make_query(name, kind, **more)
    response = dns.message.from_wire(server.answer(query.to_wire(), tcp), one_rr_per_rrset=True)
    assert query.is_response(response)
    assert response.question[0].name.labels == query.question[0].name.labels
    return response


def texts(section: list[dns.rrset.RRset]) -> list[str]:
    return sorted(str(one) for records in section for one in records)


@pytest.mark.parametrize(
    ("name", "kind", "expected"),
    [
        ("web.service.kv", "A", ["10.0.0.1", "10.0.0.2"]),
        ("web.service.kv", "AAAA", ["fd00::1"]),
        ("web.service.kv", "SRV", WEB),
        ("_web._tcp.service.kv", "SRV", WEB),
        ("_web._blue.service.kv", "SRV", WEB[:1]),
        ("blue.web.service.kv", "TXT", ['"id=a" "address=10.0.0.1:80" "version=2" "zone=a"']),
        ("twins.service.kv", "A", ["10.0.0.1"]),
        ("twins.service.kv", "SRV", ["1 32768 81 0a000001.addr.kv.", "1 65535 80 0a000001.addr.kv."]),
        ("canary.service.kv", "SRV", ["1 655 81 0a000001.addr.kv.", "1 65535 80 0a000001.addr.kv."]),
        ("v1.2.3.web.service.kv", "A", ["10.0.0.1"]),
        ("_web._v1.2.3.service.kv", "SRV", WEB[:1]),
        *((f"{name}.service.kv", "A", []) for name in ("2.3.web", "3.web", "_v1.2.3", "2.3", "3")),
        ("db.service.kv", "A", ["192.0.2.1"]),
        ("db.service.kv", "AAAA", ["fd00::9"]),
        ("db.service.kv", "CNAME", []),
        ("shop.service.kv", "A", ["10.0.0.1", "10.0.0.5", "192.0.2.1"]),
        ("kv", "A", []),
        ("db.service.kv", "SRV", ["1 2560 5432 db.example.com."]),
        ("mail.eu.service.kv", "AAAA", ["fd00::2"]),
        (IPV6, "AAAA", ["fd00::1"]),
        ("kv", "SOA", [SOA]),
        ("kv", "NS", ["ns.kv."]),
        ("web.service.kv", "MX", []),
        ("odd.service.kv", "SRV", []),
        *((f"{name}service.kv", "A", []) for name in ("", "_tcp.", "eu.", "down.", "odd.", "red.web.")),
        *((f"{name}.kv", "A", None) for name in ("web", "no.service", "a.b.web.service", "zz.addr", "a\\000b")),
    ],
)
def test_dns_returns_the_expected_records_case_insensitively(name: str, kind: str, expected: list[str] | None) -> None:
    server = loaded()
    for spelling in (name, name.upper(), name):
        response = ask(server, spelling, kind)
        assert response.rcode() == (Rcode.NXDOMAIN if expected is None else Rcode.NOERROR)
        assert response.flags == Flag.QR | Flag.AA | Flag.RD | response.rcode()
        assert texts(response.answer) == (expected or [])
        assert texts(response.authority) == ([] if expected else [SOA])
        assert {records.ttl for records in response.answer + response.authority} == {5}


def test_dns_srv_records_rotate_and_include_addresses() -> None:
    server = loaded()
    responses = [ask(server, "web.service.kv", "SRV") for _ in WEB]
    assert texts([response.answer[0] for response in responses]) == WEB
    for response in responses:
        found = {str(one.name): str(one[0]) for one in response.additional}
        assert found == {"0a000001.addr.kv.": "10.0.0.1", "0a000002.addr.kv.": "10.0.0.2", IPV6: "fd00::1"}


def test_dns_srv_response_includes_addresses_of_a_target_outside_the_zone() -> None:
    assert texts(ask(loaded(), "db.service.kv", "SRV").additional) == ["192.0.2.1", "fd00::9"]


@pytest.mark.processes
def test_kvctl_dns_resolves_instance_host_names_to_addresses(tmp_path: Path) -> None:
    with (
        EmbeddedNode() as node,
        Client(node.endpoint, timeout=SECONDS) as kv,
        Daemons(tmp_path, node.endpoint) as daemons,
    ):
        port = daemons.name_server()
        assert addresses(port, "db.service.kv") == []
        # kvctl treats "127.1" as a host name, and the system resolves it without a DNS query.
        kv.put("services/db/a", record("127.1:80"))
        until(lambda: addresses(port, "db.service.kv") == ["127.0.0.1"])


def test_dns_cache_follows_address_changes_of_host_names() -> None:
    known: dict[str, list[IpAddress]] = {}
    zone = ServiceZone("kv", 5, lambda host: known.get(host, []))
    server = DnsResponder(zone)
    server.update({"services/a/1": record("b.service.kv:80"), "services/b/1": record("b.test:80")})
    assert zone.external_hosts() == {"b.test"}
    assert ask(server, "a.service.kv").rcode() == Rcode.SERVFAIL
    known["b.test"] = [ip_address("192.0.2.1")]
    server.forget_host_names()
    assert texts(ask(server, "a.service.kv").answer) == ["192.0.2.1"]
    assert ask(server, "a.service.kv", "AAAA").rcode() == Rcode.NOERROR
    server.update({"services/b/1": record("10.0.0.1:80")})
    assert texts(ask(server, "a.service.kv").answer) == ["10.0.0.1"]
    assert not zone.external_hosts()


def test_dns_returns_the_matching_rcode_for_bad_or_unanswerable_queries() -> None:
    server = DnsResponder(ServiceZone("kv", 5, resolve))
    assert ask(server, "web.service.kv").rcode() == Rcode.SERVFAIL
    server.update({})
    assert ask(server, "web.service.kv").rcode() == Rcode.NXDOMAIN
    for response in (ask(server, "example.com"), ask(server, "kv", "AXFR"), ask(server, "kv", rdclass="CH")):
        assert response.rcode() == Rcode.REFUSED
    assert ask(server, "kv", use_edns=1).rcode() == Rcode.BADVERS
    query = dns.message.make_query("kv", "SOA")
    assert server.answer(server.answer(query.to_wire(), False), False) is None
    assert dns.message.from_wire(server.answer(query.to_wire()[:-1], False)).rcode() == Rcode.FORMERR
    query.set_opcode(Opcode.NOTIFY)
    assert dns.message.from_wire(server.answer(query.to_wire(), False)).rcode() == Rcode.NOTIMP


def test_dns_truncates_a_large_response_to_the_client_payload_size() -> None:
    server = loaded({f"services/web/{number}": record(f"10.0.0.{number}:80") for number in range(100)})
    for options, count in [({}, 30), ({"payload": 1232}, 74), ({"payload": 4096}, 100), ({"tcp": True}, 100)] * 2:
        response = ask(server, "web.service.kv", **options)
        assert (len(set(texts(response.answer))), Flag.TC in response.flags) == (count, count < 100)


SERVICES = ["a", "A", "b", "a.b", "_a"]


@given(st.lists(st.tuples(st.sampled_from(SERVICES), st.integers(1, 2), st.booleans()), max_size=4))
@settings(max_examples=20)
def test_dns_server_gives_the_same_answers_after_incremental_updates_as_after_a_fresh_load(
    steps: list[tuple[str, int, bool]],
) -> None:
    server, records = loaded({}), {}
    for service, number, is_there in steps:
        change = {
            f"services/{service}/{number}": record(f"10.0.0.{number}:80", tags=["a", "c.d"]) if is_there else None
        }
        server.update(change)
        records |= change
        for name in (*SERVICES, "_a._tcp", "_b._a", "_a.b._tcp", "a\\.b", "c.d.b", "_b._c.d", "d"):
            old, new = (ask(each, f"{name}.service.kv") for each in (server, loaded(records)))
            assert (old.rcode(), texts(old.answer)) == (new.rcode(), texts(new.answer))


def test_dns_response_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(responder, "CACHE_BYTES_MAX", 5000)
    server = loaded()
    for number in range(50):
        ask(server, f"n{number}.service.kv")
        assert 0 < len(server._cache) <= 5


def test_malformed_dns_query_gets_a_well_formed_response_or_none() -> None:
    server = loaded()
    whole = dns.message.make_query("blue.web.service.kv", "SRV", use_edns=0).to_wire()
    for place in range(len(whole)):
        for byte in (0, 1, 41, 0xC0, 0xFA, 0xFF):
            for message in (whole[:place], whole[:place] + bytes([byte]) + whole[place + 1 :]):
                if answer := server.answer(message, False):
                    assert answer[:2] == message[:2]
                    assert len(answer) == 12 or dns.message.from_wire(answer).question


@pytest.mark.asyncio
async def test_dns_over_tcp_serves_several_queries_and_evicts_idle_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "CONNECTIONS_MAX", 1)
    monkeypatch.setattr(listener, "IDLE_SECONDS_MAX", 3600)
    query = dns.message.make_query("web.service.kv", "SRV")
    async with listener.listening("127.0.0.1", 0, loaded().answer) as place:
        port = int(place.rpartition(":")[2])
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(query.to_wire(prepend_length=True) * 2)
        for _ in range(2):
            wire = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
            assert texts(dns.message.from_wire(wire).answer) == WEB
        for send in (dns.asyncquery.udp, dns.asyncquery.tcp):
            assert texts((await send(query, "127.0.0.1", SECONDS, port)).answer) == WEB
        assert await reader.read() == b""
        writer.close()
        await writer.wait_closed()


@pytest.mark.asyncio
async def test_dns_over_tcp_lets_other_work_run_between_pipelined_queries() -> None:
    turns = []

    def echo(message: bytes, _is_tcp: bool) -> bytes:
        turns.append("query")
        asyncio.get_running_loop().call_soon(turns.append, "other work")
        return message

    queries = dns.message.make_query("web.service.kv", "SRV").to_wire(prepend_length=True) * 3
    async with listener.listening("127.0.0.1", 0, echo) as place:
        reader, writer = await asyncio.open_connection("127.0.0.1", int(place.rpartition(":")[2]))
        writer.write(queries)
        assert await reader.readexactly(len(queries)) == queries
        writer.close()
        await writer.wait_closed()
    assert turns == ["query", "other work"] * 3


def failure(*arguments: str) -> str:
    errors = io.BytesIO()
    assert main([*arguments, f"--endpoints=127.0.0.1:{refusing_port()}"], io.BytesIO(), io.BytesIO(), errors, {})
    return errors.getvalue().decode()


@pytest.mark.parametrize("flag", ["--domain=", "--domain=a..b", "--ttl=-1s", "--ttl=1ms", "--listen=", "--listen=::1"])
def test_kvctl_dns_names_an_invalid_flag_in_its_error(flag: str) -> None:
    assert failure("dns", flag).startswith(f"Error: {flag.partition('=')[0]}")


def test_kvctl_dns_reports_a_port_in_use() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        place = f"127.0.0.1:{taken.getsockname()[1]}"
        assert f"cannot listen on {place}" in failure("dns", "--listen", place)


@pytest.mark.parametrize(
    ("command", "module", "package"), [("dns", "dns", "dnspython"), ("template", "jinja2", "Jinja2")]
)
def test_kvctl_suggests_pip_install_for_a_missing_optional_dependency(
    command: str, module: str, package: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, module, None)
    assert f"pip install {package}" in failure(command)
