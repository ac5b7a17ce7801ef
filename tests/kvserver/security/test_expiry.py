"""The end of a certificate is known in time: from the log, the metrics, kvctl and the console."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from kvserver.commands import cert
from kvserver.security.credentials import Credentials
from kvserver.security.expiry import DAY_SECONDS, DAYS_LEFT_METRIC, first_expiry
from kvserver.security.expiry_watch import ExpiryWatch
from kvserver.security.settings import TlsSettings
from recipes.ctl.inventory.alerts.cluster_alerts import alerts
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from recipes.ctl.inventory.alerts.monitor import Monitor
from tests.kvserver.security.secured import kvctl, node
from tests.support.certificates import Pair, TestAuthority, bare_certificate
from tests.support.etcd import GenuineEtcd, newest


def lasting(directory: Path, name: str, days: float, authority: Pair | None = None) -> Pair:
    return bare_certificate(directory / f"{name}{days}.crt", name, authority, days=(-99, days))


def days_of(pem: bytes, *, is_ca_bundle: bool = False) -> int:
    found = first_expiry(pem, is_ca_bundle=is_ca_bundle)
    assert found is not None
    return round(found.days_left(time.time()))


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    records = [record for record in caplog.records if record.name.endswith("expiry_watch")]
    return [f"{record.levelname} {record.getMessage().partition(':')[0]}" for record in records]


def test_pem_bundle_expiry_is_that_of_its_earliest_certificate_ignoring_superseded_cas(tmp_path: Path) -> None:
    pem = b"".join(lasting(tmp_path, *one).cert.read_bytes() for one in (("a", 90), ("a", 5), ("b", 40)))
    pem += b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"
    assert (days_of(pem), days_of(pem, is_ca_bundle=True)) == (5, 40)


@pytest.mark.asyncio
async def test_certificate_expiry_warning_is_logged_daily_until_renewal(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    pair, renewed = lasting(tmp_path, "node", 30.5), lasting(tmp_path, "node", 131)
    now = began = time.time()
    watch = ExpiryWatch([Credentials(TlsSettings(cert_file=str(pair.cert), key_file=str(pair.key)))], lambda: now)
    for days in (0, 1, 1.2, 2, 31):
        now = began + days * DAY_SECONDS
        await watch.poll()
    for new, old, days in ((renewed.cert, pair.cert, -0.5), (renewed.key, pair.key, 100)):
        new.replace(old)
        await watch.poll()
        assert watch.samples() == {DAYS_LEFT_METRIC: {("cert-file",): pytest.approx(days, abs=0.01)}}
    assert warnings(caplog) == [
        "WARNING a certificate expires in 29 days",
        "WARNING a certificate expires in 28 days",
        "ERROR a certificate has expired",
    ]


@pytest.mark.asyncio
@pytest.mark.parametrize(("scheme", "said"), [("https", ["ERROR a certificate has expired"]), ("http", [])])
async def test_expired_certificate_is_logged_at_startup(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, scheme: str, said: list[str]
) -> None:
    async with node(tmp_path, lasting(tmp_path, "node", -1), listen_client_urls=(f"{scheme}://127.0.0.1:0",)):
        assert warnings(caplog) == said


@pytest.mark.asyncio
async def test_kvctl_and_console_warn_about_expiring_peer_and_client_certificates(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ca = lasting(tmp_path, "ca", 999)
    shown, peer, job = (lasting(tmp_path, *one, ca) for one in (("node", 99), ("peer", 5.5), ("job", 20.5)))
    monkeypatch.setenv("SSL_CERT_FILE", str(ca.cert))
    files = {"peer_cert_file": str(peer.cert), "peer_key_file": str(peer.key)}
    async with node(tmp_path, shown, listen_peer_urls=("https://127.0.0.1:0",), **files) as server:
        url = server.client_url
        code, out, said = await kvctl(url, "endpoint", "status", f"--cert={job.cert}", f"--key={job.key}")
        monitor = Monitor(ClusterAccess((url,)))
        try:
            await monitor.start()
            readings = await monitor.with_metrics()
        finally:
            await monitor.close()
    assert (code, len(out.splitlines()), "certificate" in out) == (0, 1, False)
    # Ignore warnings about disk space, which depend on the machine that runs the test.
    assert [line for line in said.splitlines() if "the disk of" not in line] == [
        f"Warning: a certificate in --peer-cert-file of {url} expires in 5 days",
        f"Warning: a certificate in --cert={job.cert} expires in 20 days",
    ]
    worst = alerts(readings, [])[0]
    assert (worst.level, worst.what) == ("bad", "A certificate of default expires in 5 days")
    assert "--peer-cert-file" in worst.advice


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.processes
async def test_kvctl_warns_about_the_expiring_certificate_of_genuine_etcd(authority: TestAuthority) -> None:
    etcd = GenuineEtcd(release=newest(), args=authority.server("short", days=10).flags())
    etcd.context = authority.context()
    with etcd:
        code, _, said = await kvctl(etcd.endpoint, "endpoint", "status", f"--cacert={authority.file}")
    assert (code, said) == (0, f"Warning: a certificate in --cert-file of {etcd.endpoint} expires in 9 days\n")


def test_member_certificates_have_staggered_expiries_of_over_a_year(tmp_path: Path) -> None:
    def issue(name: str, *flags: str) -> int:
        assert cert.main(["member", str(tmp_path), name, "127.0.0.1", *flags]) == 0
        return days_of((tmp_path / "members" / name / "member.crt").read_bytes())

    assert cert.main(["init", str(tmp_path)]) == 0
    assert [issue(name) for name in "abcdefg"] == [397, 390, 383, 376, 369, 394, 387]
    assert (issue("a"), issue("b", "--days=397")) == (397, 397)
