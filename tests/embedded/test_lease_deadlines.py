"""Leases age while an embedded server is not running, however it ended."""

from __future__ import annotations

import asyncio
import errno
import json
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvserver import limits
from kvserver.embedded import lease_deadlines
from kvserver.embedded.lease_deadlines import LeaseDeadlines
from kvserver.lease.lessor import Lessor
from kvserver.system.embedded_files import EmbeddedFiles
from recipes.sync import Client
from tests.embedded.clients import client, wait_for_exit
from tests.support.embedded import end_servers
from tests.support.waiting import until

HOUR = 3600
LEASE = 7
TTL = 600


class Machine:
    """Runs one server's lessor after another, with one lease, in virtual time. Each ends as in a crash."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.now = 1000.0
        self.wall_clock_offset = 1.8e9
        self.term = 1
        self.lessor = Lessor()
        self.deadlines: LeaseDeadlines | None = None

    def start(self, *, may_have_users: bool = False) -> float:
        """Return the seconds that the lease has left."""
        self.stop()
        self.term += 1
        self.lessor = Lessor()
        lease = self.lessor.grant(LEASE, TTL)
        self.lessor.promote(self.now)
        self.deadlines = LeaseDeadlines(self.lessor, self.term, str(self.path))
        asyncio.run(self.deadlines.restore(may_have_users=may_have_users))
        return lease.expiry - self.now

    def stop(self, *, is_unused: bool = False) -> None:
        if self.deadlines is not None:
            self.deadlines.close(is_unused=is_unused)
            self.deadlines = None

    def renew_after(self, seconds: float) -> None:
        self.now += seconds
        self.lessor.renew(LEASE, self.now)


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Machine]:
    made = Machine(tmp_path / "deadlines")
    monkeypatch.setattr(lease_deadlines, "continuous_time", lambda: made.now)
    monkeypatch.setattr(lease_deadlines, "_wall_clock_offset", lambda: made.wall_clock_offset)
    monkeypatch.setattr(limits, "EMBEDDED_EXPIRY_SECONDS_MAX", 0)
    assert made.start() == TTL
    yield made
    made.stop()


def test_deadline_of_the_last_renewal_survives_repeated_crashes(machine: Machine) -> None:
    machine.renew_after(50)
    for left in (400, 200, 0, -200):
        machine.now += 200
        assert machine.start() == left


def test_surviving_users_get_a_grace_period_that_restarts_do_not_add_up(machine: Machine) -> None:
    grace = limits.EMBEDDED_RECONNECT_SECONDS
    assert machine.start(may_have_users=True) == TTL
    machine.now += TTL + 1
    assert machine.start(may_have_users=True) == grace - 1
    machine.now += 1
    assert machine.start(may_have_users=True) == grace - 2
    machine.stop(is_unused=True)
    assert machine.start(may_have_users=True) == -2


def test_deadlines_are_ignored_after_another_server_has_run(machine: Machine) -> None:
    machine.now += HOUR
    machine.term += 1
    assert machine.start() == TTL


def test_incomplete_line_is_ignored(machine: Machine) -> None:
    machine.renew_after(100)
    machine.stop()
    machine.path.write_bytes(machine.path.read_bytes()[:-5])
    assert machine.start() == TTL - 100


def test_renewal_that_cannot_be_recorded_never_ends_a_lease_early(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, "full")

    with monkeypatch.context() as patch:
        patch.setattr(LeaseDeadlines, "_append", fail)
        machine.renew_after(500)
    assert machine.start() == TTL


def test_file_is_synced_when_a_deadline_has_moved_by_a_minute(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced_at: list[float] = []
    began = machine.now
    monkeypatch.setattr("kvserver.system.disk_sync.fsync", lambda _: synced_at.append(machine.now - began))
    for _ in range(6):
        machine.renew_after(25)
    assert synced_at == [75, 150]


def test_setting_the_wall_clock_under_a_running_server_ends_no_lease(machine: Machine) -> None:
    machine.wall_clock_offset += HOUR
    machine.deadlines.maintain()
    assert machine.start() == TTL


def test_file_is_compacted(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease_deadlines, "_LINES_MIN", 5)
    for _ in range(10):
        machine.renew_after(1)
    machine.deadlines.maintain()
    assert len(machine.path.read_text().splitlines()) == 1
    machine.now += 1
    assert machine.start() == TTL - 1


def test_exit_without_users_leaves_the_file_of_release_0_5_0(machine: Machine) -> None:
    machine.renew_after(1)
    machine.stop(is_unused=True)
    deadline = machine.wall_clock_offset + machine.now + TTL
    assert json.loads(machine.path.read_text()) == {"term": machine.term, "deadlines": [[LEASE, deadline]]}


def put_leased(kv: Client, key: str, ttl: int) -> int:
    lease = kv.grant_lease(ttl)
    kv.put(key, "value", lease=lease)
    return lease


def pass_time(seconds: float, data_dir: Path) -> None:
    """Change the stopped server's file as if it had been written that long ago."""
    path = Path(EmbeddedFiles(str(data_dir)).deadlines)
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    for line in lines:
        line["deadlines"] = [(lease_id, deadline - seconds) for lease_id, deadline in line["deadlines"]]
    path.write_text("\n".join(map(json.dumps, lines)))


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.usefixtures("short_idle")
@pytest.mark.parametrize("end", [wait_for_exit, end_servers], ids=["unused", "killed"])
def test_leases_keep_aging_while_the_embedded_server_is_stopped(data_dir: Path, end: Callable[[Path], None]) -> None:
    with client(data_dir) as kv:
        put_leased(kv, "short", HOUR)
        long = put_leased(kv, "long", 3 * HOUR)
    end(data_dir)
    pass_time(2 * HOUR, data_dir)

    with client(data_dir) as kv:
        assert 0 < kv.lease_ttl(long) <= HOUR
        until(lambda: kv.get("short") is None)
