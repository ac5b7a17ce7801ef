"""What an earlier release stored opens whole, and that release refuses the upgraded directory without harming it."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvserver.version import DATA_FORMAT
from recipes.sync import Client
from tests.compatibility.released.checkout import (
    RELEASES,
    V0_1,
    V0_2,
    V0_3,
    V0_4,
    V0_5,
    V0_6,
    V0_7,
    V0_8,
    V0_9,
    V0_10,
    server,
)
from tests.kvserver.bbolt.stores import file_of, store_of
from tests.support.clusters import OURS, ClusterProcesses
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

OLDER_FORMATS = (V0_1, V0_2, V0_3, V0_4)
"""The releases that must refuse an upgraded directory: later ones have the current format."""


@pytest.mark.parametrize(
    ("releases", "restored"),
    [
        pytest.param((V0_1,), False, id="from 0.1.0"),
        pytest.param((V0_2,), True, id="restored by 0.2.0", marks=pytest.mark.release),
        pytest.param((V0_3,), True, id="restored by 0.3.0", marks=pytest.mark.release),
        pytest.param((V0_4,), True, id="restored by 0.4.0"),
        pytest.param((V0_5,), True, id="restored by 0.5.0", marks=pytest.mark.release),
        pytest.param((V0_6,), True, id="restored by 0.6.0", marks=pytest.mark.release),
        pytest.param((V0_7,), True, id="restored by 0.7.0", marks=pytest.mark.release),
        pytest.param((V0_8,), True, id="restored by 0.8.0"),
        pytest.param((V0_9,), True, id="restored by 0.9.0"),
        pytest.param((V0_10,), True, id="restored by 0.10.0"),
        pytest.param(RELEASES, False, id="through every release"),
    ],
)
def test_member_with_a_wal_dir_keeps_its_data_across_an_upgrade(
    tmp_path: Path, releases: tuple[str, ...], restored: bool
) -> None:
    args = [f"--wal-dir={tmp_path / 'log'}"]
    expected = []
    if restored:
        (tmp_path / "backup.db").write_bytes(file_of(store_of([("put", b"n/", b"saved")])))
        args.append(f"--initial-snapshot={tmp_path / 'backup.db'}")
        expected.append("saved")
    programs = [*map(server, releases), OURS]
    with ClusterProcesses(programs[0], 1, args=args) as cluster:
        member = cluster["m1"]
        for number, program in enumerate(programs):
            member.program = program
            cluster.start()
            with Client(member.endpoint, timeout=30) as kv:
                assert [item.text for item in kv.range("n/", prefix=True)] == expected
                kv.put(f"n/{number}a", "in a snapshot")
                kv.maintenance.defragment(member.endpoint)
                kv.put(f"n/{number}b", "in the log")
                expected += ["in a snapshot", "in the log"]
            member.kill()
        member.program = server(min(releases[-1], OLDER_FORMATS[-1], key=RELEASES.index))
        assert member.start(wait=False).wait_end() == 1
        assert "this version reads" in member.log_tail()
        member.program = OURS
        with Client(member.start().endpoint, timeout=30) as kv:
            assert [item.text for item in kv.range("n/", prefix=True)] == expected


@pytest.mark.release
@pytest.mark.parametrize("release", OLDER_FORMATS)
def test_earlier_release_refuses_an_upgraded_log_that_has_no_snapshot_yet(release: str) -> None:
    with ClusterProcesses(server(release), 1) as cluster:
        member = cluster["m1"]
        member.kill()
        member.program = OURS
        member.start()
        until(lambda: f"capabilities for version 3.7.0+{DATA_FORMAT}" in member.log_tail(), member.log_tail)
        with Client(member.endpoint, timeout=30) as kv:
            kv.put("after", "the upgrade")
        member.kill()
        member.program = server(release)
        assert member.start(wait=False).wait_end() == 1
        assert "is of kind 28, which this version does not" in member.log_tail()
        member.program = OURS
        with Client(member.start().endpoint, timeout=30) as kv:
            assert kv.get("after").text == "the upgrade"
