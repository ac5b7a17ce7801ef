"""What the overview says of backups and certificates."""

from __future__ import annotations

from pathlib import Path

import pytest

from recipes.client.cluster import Member
from recipes.client.maintenance import read_snapshot
from recipes.ctl.inventory.alerts.cluster_alerts import alerts
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from recipes.ctl.inventory.alerts.member_metrics import BackupState, MemberMetrics
from recipes.ctl.inventory.alerts.monitor import MemberState, Monitor
from tests.support.certificates import TestAuthority
from tests.support.processes import NodeProcess
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.one_server_suffices]

DAYS_2 = 2 * 86_400


@pytest.mark.parametrize(
    ("states", "said"),
    [
        ([None], ""),
        ([BackupState(uptime_seconds=DAYS_2), None], ""),
        ([BackupState()], "info: Backups are not configured"),
        ([BackupState(uptime_seconds=DAYS_2)], "warn: The cluster has had no backup for more than a day"),
        ([BackupState(was_fetched=True)], "info: Backups are taken externally, so their age is unknown"),
        ([BackupState(True)], ""),
        ([BackupState(True, has_failed=True)], "warn: No backup has succeeded yet"),
        ([BackupState(True, DAYS_2), BackupState()], "warn: The last good backup is 2 days old"),
        ([BackupState(True, DAYS_2), BackupState(True, 60)], ""),
    ],
)
def test_console_backup_alert_matches_the_backup_status_that_members_report(
    states: list[BackupState | None], said: str
) -> None:
    readings = [
        MemberState(Member(1, "a", (), (), False), None, 0, "", "", metrics=MemberMetrics({}, one)) for one in states
    ]
    assert "".join(f"{one.level}: {one.what}" for one in alerts(readings, []) if "ackup" in one.what) == said


@pytest.mark.asyncio
@pytest.mark.processes
async def test_member_metrics_report_backups_and_certificate_expiry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recipes.ctl.inventory.alerts.monitor.METRICS_SECONDS", 0)
    authority = TestAuthority(tmp_path)
    node = NodeProcess(args=[*authority.server(days=3).flags(), f"--backup-dir={tmp_path / 'backups'}"])
    node.context = authority.context()
    connection = ClusterAccess((node.client_url,), 60, 60, tls=authority.context(), http_tls=authority.context())
    monitor = Monitor(connection)

    async def upkeep() -> MemberMetrics:
        return (await monitor.with_metrics())[0].metrics

    async def tells_of_backups() -> bool:
        backups = (await upkeep()).backups
        return bool(backups and backups.age_seconds and backups.was_fetched)

    with node:
        try:
            await monitor.start()
            before = await upkeep()
            assert list(before.certificates) == ["cert-file"]
            assert before.backups is not None
            assert (before.backups.is_scheduled, before.backups.was_fetched) == (True, False)
            authority.server(days=90)
            assert not (await upkeep()).certificates
            async with connection.client() as kv:
                assert [part async for part in read_snapshot(kv.rpc)]
            await eventually(tells_of_backups)
            backups = (await upkeep()).backups
            assert backups.age_seconds < DAYS_2
            assert not backups.has_failed
        finally:
            await monitor.close()
