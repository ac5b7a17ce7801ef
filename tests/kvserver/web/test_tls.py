"""The client port over TLS: gRPC, JSON and pages on one port, who is let in, and what the others are told."""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import socket
import ssl
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
import uvloop
from cryptography.hazmat.primitives.serialization import Encoding

from kvserver import limits
from kvserver.config import Config
from kvserver.config.flag_parsing import address_of
from kvserver.proto.rpc_pb2 import PutRequest, PutResponse, RangeResponse
from kvserver.response_budget import Charge
from kvserver.security import credentials
from kvserver.security.cert_directory import CertDirectory
from kvserver.security.tls_connection import TlsConnection
from kvserver.web.http1 import TornadoExchange
from kvserver.wire.client import GrpcConnection, GrpcError
from recipes.client.transport.tls import offer_http2
from tests.kvserver.web.support import HTTPS, REFUSAL, Raw, Served, secure, serving
from tests.support.certificates import Pair, TestAuthority, bare_certificate
from tests.support.processes import free_port
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.slow

PUT, RANGE = b"/etcdserverpb.KV/Put", b"/etcdserverpb.KV/Range"


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> TestAuthority:
    return TestAuthority(tmp_path_factory.mktemp("authority"))


async def put_by_grpc(served: Served, context: ssl.SSLContext | None, value: bytes = b"v") -> None:
    connection = await GrpcConnection.connect("127.0.0.1", served.port, ssl=context and offer_http2(context))
    try:
        request = PutRequest(key=b"k", value=value).SerializeToString()
        answer = PutResponse.FromString(await connection.unary(PUT, request, timeout_seconds=10))
        assert answer.header.revision >= 2
    finally:
        await connection.close()


async def put_by_http(served: Served, context: ssl.SSLContext | None) -> None:
    client = await served.connect(context)
    answer = await client.request("POST", "/v3/kv/put", b'{"key":"Zm9v"}')
    assert answer.status == 200
    assert (await client.request("GET", "/health")).json["health"] == "true"
    await client.close()


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_all_protocols_are_served_on_one_encrypted_port(
    run: Callable[[object], None], authority: TestAuthority
) -> None:
    async def main() -> None:
        async with secure(authority) as served:
            await put_by_grpc(served, authority.context())
            await put_by_http(served, authority.context())
            await put_by_http(served, authority.context(protocols=("http/1.1",)))
            assert served.grpc.connections_accepted == 1

    run(main())


@pytest.mark.asyncio
async def test_one_port_serves_plaintext_and_tls_when_both_url_schemes_name_it(authority: TestAuthority) -> None:
    pair, port = authority.server(), free_port()
    urls = (f"http://127.0.0.1:{port}", f"https://localhost:{port}")
    files = {"cert_file": str(pair.cert), "key_file": str(pair.key), "trusted_ca_file": str(authority.file)}
    async with serving(*urls, advertise_client_urls=urls, client_cert_auth=True, **files) as served:
        assert served.web.client_urls == urls
        for context in (lambda: None, lambda: authority.context(authority.client("deploy"))):
            await put_by_grpc(served, context())
            await put_by_http(served, context())
        assert served.rpcs.callers == ["", "", "deploy", ""]
        assert isinstance(await refusal(served, authority.context()), ssl.SSLError)


@pytest.mark.asyncio
async def test_client_urls_with_port_0_each_get_their_own_port(authority: TestAuthority) -> None:
    pair = authority.server()
    async with serving(HTTPS, "http://127.0.0.1:0", cert_file=str(pair.cert), key_file=str(pair.key)) as served:
        assert len({address_of(url).port for url in served.web.client_urls}) == 2


@pytest.mark.asyncio
async def test_tls_listener_without_alpn_detects_http2_from_the_first_bytes(authority: TestAuthority) -> None:
    async with secure(authority) as served:
        client = await served.connect(authority.context())
        for byte in b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00":
            await client.send(bytes([byte]))
        assert (await asyncio.wait_for(client.reader.readexactly(9), 10))[3] == 4, "the server's SETTINGS"
        await client.close()
        garbage = await served.connect(authority.context())
        await garbage.send(b"\x00\x01\x02")
        assert await garbage.ended() == b""
        await garbage.close()


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_tls_carries_large_messages_both_ways_even_to_a_slow_reader(
    run: Callable[[object], None], authority: TestAuthority
) -> None:
    value = os.urandom(1_000_000)

    async def main() -> None:
        async with secure(authority) as served:
            served.rpcs.range_answer = RangeResponse(count=1, kvs=[{"key": b"k", "value": value}]).SerializeToString()
            await put_by_grpc(served, authority.context(), value)
            assert served.rpcs.stored[b"k"] == value
            connection = await GrpcConnection.connect("127.0.0.1", served.port, ssl=offer_http2(authority.context()))
            answers = await asyncio.gather(*(connection.unary(RANGE, b"", timeout_seconds=30) for _ in range(5)))
            assert set(answers) == {served.rpcs.range_answer}
            await connection.close()
            client = await served.connect(authority.context())
            head = b"POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: 14\r\n\r\n"
            await client.send(3 * (head + b'{"key":"Zm9v"}'))
            bodies = []
            for _ in range(3):
                _, headers = await client.head()
                size, body = int(headers["content-length"]), b""
                while len(body) < size:
                    body += await client.reader.readexactly(min(50_000, size - len(body)))
                    await asyncio.sleep(0)
                bodies.append(body)
            assert len(set(bodies)) == 1
            assert len(bodies[0]) > 4 * len(value) / 3
            await client.close()

    run(main())


async def refusal(served: Served, context: ssl.SSLContext) -> BaseException | None:
    """Return the error that a client meets; None when it is served."""
    try:
        await put_by_http(served, context)
    except (OSError, asyncio.IncompleteReadError) as error:
        return error
    return None


@pytest.mark.asyncio
async def test_trusted_ca_file_alone_requires_a_client_certificate(authority: TestAuthority) -> None:
    async with secure(authority, trusted_ca_file=str(authority.file)) as served:
        await put_by_http(served, authority.context(authority.client()))
        error = await refusal(served, authority.context())
        assert isinstance(error, ssl.SSLError)
        assert error.reason == "TLSV13_ALERT_CERTIFICATE_REQUIRED"


@pytest.mark.asyncio
async def test_untrusted_and_expired_client_certificates_get_a_tls_alert(
    authority: TestAuthority, tmp_path: Path
) -> None:
    stranger = TestAuthority(tmp_path, "stranger").client()
    async with secure(authority, trusted_ca_file=str(authority.file)) as served:
        error = await refusal(served, authority.context(stranger))
        assert isinstance(error, ssl.SSLError)
        assert error.reason == "TLSV1_ALERT_UNKNOWN_CA"
        error = await refusal(served, authority.context(authority.client("late", days=0)))
        assert isinstance(error, ssl.SSLError)
        assert error.reason == "SSLV3_ALERT_CERTIFICATE_EXPIRED"


@pytest.mark.asyncio
async def test_client_cert_auth_takes_the_user_from_the_certificate_for_grpc_but_not_for_http(
    authority: TestAuthority,
) -> None:
    deploy = authority.client("deploy")
    async with secure(authority, trusted_ca_file=str(authority.file), client_cert_auth=True) as served:
        await put_by_grpc(served, authority.context(deploy))
        await put_by_http(served, authority.context(deploy))
        assert served.rpcs.callers == ["deploy", ""], "never through the gateway"
    async with secure(authority, trusted_ca_file=str(authority.file)) as served:
        await put_by_grpc(served, authority.context(deploy))
        assert served.rpcs.callers == [""], "the flag is needed for that, as in etcd"


@pytest.mark.asyncio
async def test_http_gateway_rejects_client_certificates_that_name_a_user_while_auth_is_enabled(
    authority: TestAuthority,
) -> None:
    async with secure(authority, trusted_ca_file=str(authority.file), client_cert_auth=True) as served:
        client = await served.connect(authority.context(authority.client("deploy")))
        pipe = await served.connect(authority.context(authority.client("deploy")))
        # The `Expect` header takes this connection off the fast path, so Tornado parses its requests from now on.
        await pipe.request("POST", "/v3/kv/put", b'{"key":"Zm9v"}', {"Expect": "x"})
        for is_enabled, status in ((False, 200), (True, 400), (False, 200)):
            served.node.users.enabled = is_enabled
            for connection in (client, pipe):
                answer = await connection.request("POST", "/v3/kv/put", b'{"key":"Zm9v"}', {"Authorization": "token"})
                assert answer.status == status
                assert (answer.body == REFUSAL) == is_enabled
                assert (await connection.request("GET", "/version")).status == 200
        served.node.users.enabled = True
        answer = await client.request("POST", "/v3/watch", b"{}")
        assert (answer.status, answer.body) == (400, REFUSAL)
        await client.close()
        await pipe.close()
        nameless = authority.authority.issue("web", (), is_server=False, days=1, names_user=False)
        served.node.users.enabled = True
        await put_by_http(served, authority.context(authority.write("web", nameless)))


@pytest.mark.asyncio
async def test_host_whitelist_does_not_apply_to_tls_requests(authority: TestAuthority) -> None:
    both = (HTTPS, "http://127.0.0.1:0")
    async with secure(authority, host_whitelist=("good.example",), listen_client_http_urls=both) as served:
        for url, status in zip(served.http_urls, (200, 421), strict=True):
            address = address_of(url)
            context = authority.context() if address.secure else None
            client = Raw(*await asyncio.open_connection("127.0.0.1", address.port, ssl=context))
            assert (await client.request("GET", "/version", headers={"Host": "other.example"})).status == status
            await client.close()


@pytest.mark.asyncio
async def test_only_allowed_certificate_names_are_accepted(
    authority: TestAuthority, caplog: pytest.LogCaptureFixture
) -> None:
    trusted = str(authority.file)
    allowed = authority.client("deploy", "deploy.example.com")
    other = authority.client("other", "other.example.com")
    for flags in ({"client_cert_allowed_cn": "ops,deploy"}, {"client_cert_allowed_hostname": "deploy.example.com"}):
        async with secure(authority, trusted_ca_file=trusted, **flags) as served:
            assert await refusal(served, authority.context(allowed)) is None
            assert await refusal(served, authority.context(other)) is not None
    assert "presents a certificate for 'other', which is not among the allowed common names" in caplog.text
    assert "presents a certificate that matches none of the allowed host names" in caplog.text


@pytest.mark.asyncio
@pytest.mark.parametrize("form", [Encoding.PEM, Encoding.DER])
async def test_revoked_certificate_is_rejected_on_new_connections_to_every_listener(
    form: Encoding, authority: TestAuthority, tmp_path: Path
) -> None:
    crl = tmp_path / "revoked"
    good, bad = authority.client("good"), authority.client("bad")
    authority.revoke(crl, form=form)
    flags = {"trusted_ca_file": str(authority.file), "client_crl_file": str(crl)}
    async with secure(authority, **flags, listen_metrics_urls=(HTTPS,), listen_client_http_urls=(HTTPS,)) as served:
        ports = [address_of(url).port for url in (*served.web.client_urls, *served.http_urls)]
        ports += [address_of(url).port for url in served.metrics_urls]
        assert len(ports) == 3

        async def is_served(port: int, client: Pair) -> bool:
            context = authority.context(client, ("h2",) if port == ports[0] else ())
            reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
            try:
                writer.write(b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n")
                return bool(await reader.read(100))
            except OSError:
                return False
            finally:
                writer.close()

        for port in ports:
            assert await is_served(port, bad)
        authority.revoke(crl, bad, form=form)
        for port in ports:
            assert not await is_served(port, bad)
            assert await is_served(port, good)


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_open_connections_of_a_revoked_certificate_are_closed(
    run: Callable[[object], None], authority: TestAuthority, tmp_path: Path
) -> None:
    crl = tmp_path / "revoked"
    good, bad = authority.client("good"), authority.client("bad")
    authority.revoke(crl)

    async def main() -> None:
        async with secure(authority, trusted_ca_file=str(authority.file), client_crl_file=str(crl)) as served:
            kept = await served.connect(authority.context(good))
            streams = []
            for protocol in ("h2", "http/1.1"):
                context = authority.context(bad, (protocol,))
                reader, writer = await asyncio.open_connection("127.0.0.1", served.port, ssl=context)
                if protocol == "http/1.1":
                    body = b'{"create_request":{"key":"Zm9v"}}'
                    writer.write(
                        b"POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
                    )
                else:
                    writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0")
                assert await reader.read(1)
                streams.append((reader, writer))
            authority.revoke(crl, bad)
            for reader, writer in streams:
                with suppress(ConnectionResetError):
                    await asyncio.wait_for(reader.read(), SECONDS_MAX)
                writer.close()
            assert (await kept.request("GET", "/version")).status == 200
            await kept.close()

    run(main())


@pytest.mark.asyncio
@pytest.mark.parametrize("fault", ["revoked", "intermediate revoked", "expired", "intermediate expired", "CA expired"])
async def test_resumed_tls_session_is_checked_like_a_full_handshake(
    fault: str, authority: TestAuthority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def days(when: str) -> tuple[int, int]:
        return -1, 1 if fault == when else 365

    root = bare_certificate(tmp_path / "root.pem", "root", days=days("CA expired"))
    middle = bare_certificate(tmp_path / "middle.pem", "middle", root, days=days("intermediate expired"), is_ca=True)
    leaf = bare_certificate(tmp_path / "leaf.pem", "leaf", middle, days=days("expired"))
    leaf.cert.write_bytes(leaf.cert.read_bytes() + middle.cert.read_bytes())
    context = authority.context(leaf)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    crl = tmp_path / "revoked"
    authority.revoke(crl)

    def ask(port: int, session: ssl.SSLSession | None) -> tuple[bool, ssl.SSLSession | None]:
        plain = socket.create_connection(("127.0.0.1", port), SECONDS_MAX)
        with context.wrap_socket(plain, server_hostname="127.0.0.1", session=session) as tls:
            assert tls.session_reused == (session is not None)
            with suppress(ConnectionError, ssl.SSLEOFError):
                tls.sendall(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n")
                return tls.recv(100).startswith(b"HTTP/1.1 200"), tls.session
            return False, None

    flags = {"client_crl_file": str(crl)} if "revoked" in fault else {}
    async with secure(authority, trusted_ca_file=str(root.cert), **flags) as served:
        _, session = await asyncio.to_thread(ask, served.port, None)
        assert (await asyncio.to_thread(ask, served.port, session))[0]
        if "revoked" in fault:
            authority.revoke(crl, leaf if fault == "revoked" else middle)
        else:
            monkeypatch.setattr(credentials, "time", Mock(time=lambda: time.time() + 2 * 86_400))
        assert not (await asyncio.to_thread(ask, served.port, session))[0]


@pytest.mark.asyncio
async def test_revocation_list_created_after_startup_rejects_the_revoked_client(tmp_path: Path) -> None:
    certs = CertDirectory(tmp_path)
    certs.create()
    member = certs.member("m1", ["127.0.0.1"])
    contexts = {}
    for name in ("good", "bad"):
        folder = certs.client(name)
        contexts[name] = ssl.create_default_context(cafile=folder / "members-ca.crt")
        contexts[name].load_cert_chain(folder / "client.crt", folder / "client.key")
    async with serving(HTTPS, cert_dir=str(member)) as served:
        old = await served.connect(contexts["bad"])
        assert (await old.request("GET", "/version")).status == 200
        certs.revoke("bad")
        assert await refusal(served, contexts["bad"]) is not None
        assert await refusal(served, contexts["good"]) is None
        await old.close()
        (member / "clients-ca.crl").unlink()
        assert await refusal(served, contexts["bad"]) is not None, "a lost list allows nothing again"
        assert await refusal(served, contexts["good"]) is None


@pytest.mark.asyncio
async def test_rotated_certificates_apply_to_new_connections_and_open_ones_stay(
    authority: TestAuthority, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    issued = authority.server("renewed")
    pair = Pair(tmp_path / "cert.pem", tmp_path / "key.pem")
    pair.cert.write_bytes(issued.cert.read_bytes())
    pair.key.write_bytes(issued.key.read_bytes())

    async def serial_shown(served: Served) -> int:
        client = await served.connect(authority.context())
        shown = client.writer.get_extra_info("peercert")["serialNumber"]
        await client.close()
        return int(shown, 16)

    async with serving(HTTPS, cert_file=str(pair.cert), key_file=str(pair.key)) as served:
        first = pair.serial
        old = await served.connect(authority.context())
        assert await serial_shown(served) == first
        renewed = authority.server("renewed")
        pair.cert.write_bytes(renewed.cert.read_bytes())
        assert await serial_shown(served) == first, "the key is not there yet"
        assert "cannot reload the TLS files; keeping the previous ones" in caplog.text
        pair.key.write_bytes(renewed.key.read_bytes())
        assert await serial_shown(served) == renewed.serial
        assert "reloaded the TLS files" in caplog.text
        assert (await old.request("GET", "/version")).status == 200
        await old.close()


@pytest.mark.asyncio
async def test_tls_and_plaintext_mismatch_gets_an_explanatory_error(
    authority: TestAuthority, caplog: pytest.LogCaptureFixture
) -> None:
    async with secure(authority) as served:
        client = await served.connect()
        answer = await client.request("POST", "/v3/kv/put", b"x" * 300_000)
        assert (answer.status, answer.body) == (400, b"this port is encrypted: use https:// in its endpoint\n")
        await client.close()
        with pytest.raises(GrpcError, match="this port is encrypted: use https://"):
            await GrpcConnection.connect("127.0.0.1", served.port)
    async with serving() as served:
        client = await served.connect()
        await client.send(b"\x16\x03\x01\x02\x00\x01\x00")
        assert b"this port is not encrypted: use http:// in its endpoint" in await client.ended()
        await client.close()
        with pytest.raises(ssl.SSLError):
            await served.connect(authority.context())
    assert "does not speak TLS, but this port is encrypted" in caplog.text
    assert "started a TLS handshake, but this port is not encrypted" in caplog.text


@pytest.mark.asyncio
@pytest.mark.parametrize("data", [b"", b"\x16\x03\x01\x02\x00\x01\x00"])
async def test_stalled_tls_handshake_times_out_without_blocking_others(
    data: bytes, authority: TestAuthority, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(limits, "TLS_HANDSHAKE_SECONDS", 3600)
    async with secure(authority) as served:
        silent = [await served.connect() for _ in range(50)]
        for client in silent:
            await client.send(data)
        await put_by_grpc(served, authority.context())
        await put_by_http(served, authority.context())
        # The successful handshakes are done, so a short timeout can no longer make the test flaky.
        monkeypatch.setattr(limits, "TLS_HANDSHAKE_SECONDS", 0.1)
        late = await served.connect()
        await late.send(data)
        assert await late.ended() == b""
        assert "did not complete its TLS handshake in time" in caplog.text
        for client in (*silent, late):
            await client.close()


@pytest.mark.asyncio
async def test_tls_flags_restrict_versions_and_cipher_suites(authority: TestAuthority) -> None:
    async with secure(authority, tls_min_version="TLS1.3") as served:
        context = authority.context()
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        assert isinstance(await refusal(served, context), ssl.SSLError)
    suites = ("TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384", "TLS_RSA_WITH_3DES_EDE_CBC_SHA")
    async with secure(authority, tls_max_version="TLS1.2", cipher_suites=suites) as served:
        client = await served.connect(authority.context())
        assert client.writer.get_extra_info("cipher")[:2] == ("ECDHE-ECDSA-AES256-GCM-SHA384", "TLSv1.2")
        await client.close()


@pytest.mark.asyncio
async def test_tls_client_port_serves_only_grpc_when_separate_http_ports_are_configured(
    authority: TestAuthority, caplog: pytest.LogCaptureFixture
) -> None:
    async with secure(authority, listen_client_http_urls=(HTTPS, "http://127.0.0.1:0")) as served:
        await put_by_grpc(served, authority.context())
        assert isinstance(await refusal(served, authority.context()), asyncio.IncompleteReadError)
        assert "speaks HTTP/1.1 to --listen-client-urls, which serves gRPC only" in caplog.text
        for url in served.http_urls:
            address = address_of(url)
            context = authority.context(protocols=("h2", "http/1.1")) if address.secure else None
            reader, writer = await asyncio.open_connection("127.0.0.1", address.port, ssl=context)
            writer.write(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n")
            assert (await reader.readline()).startswith(b"HTTP/1.1 200")
            writer.close()


@pytest.mark.asyncio
async def test_unixs_url_serves_tls_on_a_unix_socket(authority: TestAuthority, tmp_path: Path) -> None:
    pair = authority.server()
    path = tmp_path / "node.sock"
    async with serving(f"unixs://{path}", cert_file=str(pair.cert), key_file=str(pair.key)):
        reader, writer = await asyncio.open_unix_connection(path, ssl=authority.context(), server_hostname="localhost")
        writer.write(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n")
        assert (await reader.readline()).startswith(b"HTTP/1.1 200")
        writer.close()


@pytest.mark.asyncio
async def test_tls_listener_logs_no_warning_for_a_connection_that_closes_without_sending_data(
    authority: TestAuthority, caplog: pytest.LogCaptureFixture
) -> None:
    async with secure(authority) as served:
        for _ in range(5):
            with socket.create_connection(("127.0.0.1", served.port)):
                pass
        await put_by_http(served, authority.context())
        warnings = [record for record in caplog.records if record.levelno >= logging.WARNING]
        assert not [record for record in warnings if record.thread == threading.get_ident()]


def test_https_listen_url_requires_a_certificate() -> None:
    with pytest.raises(Exception, match=r"https://127.0.0.1:0 uses TLS, so it needs --cert-file"):
        Config(listen_client_urls=(HTTPS,))


@pytest.mark.asyncio
@pytest.mark.parametrize("protocol", ["keep-alive", "close", "grpc"])
async def test_closed_connection_is_freed_without_the_cycle_collector(authority: TestAuthority, protocol: str) -> None:
    def count() -> int:
        return sum(type(one) in (TlsConnection, Charge, TornadoExchange) for one in gc.get_objects())

    async def connect_once() -> None:
        if protocol == "grpc":
            await put_by_grpc(served, authority.context())
        else:
            client = await served.connect(authority.context())
            client.writer.write(f"GET /health HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: {protocol}\r\n\r\n".encode())
            assert b"200" in await client.reader.readline()
            await client.close()

    async with secure(authority) as served:
        gc.collect()
        gc.disable()
        try:
            before = count()
            for _ in range(5):
                await connect_once()
            # One object may remain, because the gRPC server keeps a reference to its last connection.
            await eventually(lambda: count() <= before + 1)
        finally:
            gc.enable()
