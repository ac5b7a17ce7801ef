"""A client's certificate is reported before it expires, unless it is rotated in time."""

from __future__ import annotations

import shlex
import ssl
from pathlib import Path

import pytest

from kvserver.commands import cert as cert_command
from kvserver.config import Config
from kvserver.server import Server
from recipes import Service, Tls
from recipes.client.transport.client_certificate import read_certificate
from recipes.client.transport.tls import reloading_context
from recipes.service.monitoring import certificate_monitor
from tests.support.certificates import TestAuthority, bare_certificate
from tests.support.clock import Clock
from tests.support.waiting import eventually

HOUR = 1 / 24


@pytest.mark.parametrize(
    ("lifetime", "left", "is_due"),
    [
        (397, 31, False),
        (397, 29, True),
        (397, -1, True),
        (3650, 31, False),
        # cert-manager renews a certificate after two thirds of its lifetime, so this is normal.
        (90, 29, False),
        (HOUR, HOUR / 10, False),
        (1, HOUR, True),
    ],
)
def test_certificate_is_due_only_after_its_usual_rotation(
    tmp_path: Path, lifetime: float, left: float, is_due: bool
) -> None:
    pair = bare_certificate(tmp_path / "client.crt", "shop", days=(left - lifetime, left))
    certificate = read_certificate(str(pair.cert))
    assert certificate.is_due == is_due
    assert ("has expired" in certificate.cause) == (left < 0)


@pytest.mark.parametrize("options", [[], ["--no-user"]])
def test_remedy_repeats_the_command_that_issued_the_certificate(tmp_path: Path, options: list[str]) -> None:
    assert cert_command.main(["init", f"{tmp_path}/certs"]) == 0
    assert cert_command.main(["client", f"{tmp_path}/certs", "shop", *options]) == 0
    certificate = read_certificate(f"{tmp_path}/certs/clients/shop/client.crt")
    assert shlex.split(certificate.command) == ["kvserver", "cert", "client", "shop", *options]
    assert "CA directory" in certificate.remedy


@pytest.mark.filterwarnings("error")
def test_certificate_that_only_openssl_accepts_still_loads(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """cryptography warns about a negative serial number, and a program may have turned warnings into errors."""
    pair = bare_certificate(tmp_path / "client.crt", "shop")
    der = bytearray(ssl.PEM_cert_to_DER_cert(pair.cert.read_text()))
    version = bytes.fromhex("a003020102")
    # Set the sign bit in the serial number's first byte, which follows its tag and its length.
    der[der.index(version) + len(version) + 2] = 0x80
    pair.cert.write_text(ssl.DER_cert_to_PEM_cert(bytes(der)))
    assert reloading_context(Tls(cert=pair.cert, key=pair.key)).certificate() is None
    assert "its expiry is not monitored" in caplog.text


def test_connections_without_a_service_warn_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    pair = bare_certificate(tmp_path / "client.crt", "shop", days=(-392, 5))
    context = reloading_context(Tls(ca=pair.cert, cert=pair.cert, key=pair.key))
    for _ in range(2):
        context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_hostname="localhost")
    assert caplog.text.count("renew it with 'kvserver cert client shop'") == 1


@pytest.mark.asyncio
async def test_service_has_a_problem_while_its_certificate_is_due(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    clock = Clock()
    clock.control(monkeypatch, certificate_monitor)
    authority = TestAuthority(tmp_path)
    server = authority.server()
    pair = bare_certificate(tmp_path / "client.crt", "shop", days=(-392, 5))
    for name, path in (("CACERT", authority.file), ("CERT", pair.cert), ("KEY", pair.key)):
        monkeypatch.setenv(f"KVCTL_{name}", str(path))
    config = Config(
        data_dir=f"{tmp_path}/data",
        listen_client_urls=("https://127.0.0.1:0",),
        cert_file=str(server.cert),
        key_file=str(server.key),
    )
    async with Server(config) as node, Service("shop", endpoints=node.client_url) as svc:
        await svc.client.put("key", "value", timeout=30)
        assert [problem.kind for problem in svc.health().problems] == ["certificate_expiring"]
        assert caplog.text.count("kvserver cert client shop") == 1
        for days, count in (((-1, 396), 0), ((-392, 5), 1)):
            bare_certificate(pair.cert, "shop", days=days)
            clock.advance(certificate_monitor.POLL_SECONDS)
            await eventually(lambda count=count: len(svc.health().problems) == count)
    assert not clock.pending
