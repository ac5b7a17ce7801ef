"""A long-running command reports that the certificate in ``--cert`` is due for renewal."""

from __future__ import annotations

import io
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from recipes import Service
from recipes.ctl.cli import main
from recipes.ctl.core import certificate_expiry
from tests.support.certificates import bare_certificate
from tests.support.waiting import until

DUE = (-392, 5)
FRESH = (-1, 396)
REMEDY = "renew it with 'kvserver cert client shop'"


def kvctl(*words: str, certificate: Path, key: Path) -> None:
    environ = {"KVCTL_CACERT": str(certificate), "KVCTL_CERT": str(certificate), "KVCTL_KEY": str(key)}
    assert main(words, io.BytesIO(), io.BytesIO(), io.BytesIO(), environ) == 0


def test_sidecar_warns_once_when_its_certificate_becomes_due(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    pair = bare_certificate(tmp_path / "fresh.crt", "shop", days=FRESH)
    due = bare_certificate(tmp_path / "due.crt", "shop", days=DUE)
    reads = []
    read = certificate_expiry.read_certificate

    def wait_for_checks() -> None:
        count = len(reads)
        until(lambda: len(reads) >= count + 3)

    def run(*_: object) -> None:
        wait_for_checks()
        assert REMEDY not in caplog.text
        due.cert.replace(pair.cert)
        wait_for_checks()

    monkeypatch.setattr(certificate_expiry, "POLL_SECONDS", 0.001)
    monkeypatch.setattr(certificate_expiry, "read_certificate", lambda path: reads.append(path) or read(path))
    monkeypatch.setattr("recipes.ctl.sidecar.dns.connected", run)
    kvctl("dns", "--listen=127.0.0.1:0", certificate=pair.cert, key=pair.key)
    assert caplog.text.count(REMEDY) == 1


def test_served_service_knows_the_certificate_that_it_has_to_monitor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pair = bare_certificate(tmp_path / "client.crt", "shop", days=DUE)
    service = Service("orders")

    @service.task()
    async def ship() -> None:
        """A service needs a handler to be served."""

    async def serve(*_: object, **__: object) -> None:
        assert service.client._core.config.tls.certificate().is_due

    monkeypatch.setattr(Service, "serve", serve)
    monkeypatch.setattr("logging.basicConfig", lambda **_: None)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setitem(sys.modules, "application", SimpleNamespace(service=service))
    with pytest.raises(SystemExit):
        kvctl("serve", "application:service", certificate=pair.cert, key=pair.key)
