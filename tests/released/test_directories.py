"""What an earlier release stored opens whole, and that release refuses the upgraded directory without harming it."""

from __future__ import annotations

from pathlib import Path

import pytest

from recipes.sync import Client
from tests.bbolt.stores import file_of, store_of
from tests.released.checkout import FIRST, FOURTH, RELEASES, SECOND, THIRD, server
from tests.support.clusters import OURS, ClusterProcesses

pytestmark = pytest.mark.processes


@pytest.mark.parametrize(
    ("releases", "restored"),
    [((FIRST,), False), ((SECOND,), True), ((THIRD,), True), ((FOURTH,), True), (RELEASES, False)],
    ids=["from 0.1.0", "restored by 0.2.0", "restored by 0.3.0", "restored by 0.4.0", "through every release"],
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
        member.program = server(min(releases[-1], THIRD, key=RELEASES.index))  # 0.4.0 has the current format
        assert member.start(wait=False).wait_end() == 1
        assert "this version reads" in member.log_tail()
        member.program = OURS
        with Client(member.start().endpoint, timeout=30) as kv:
            assert [item.text for item in kv.range("n/", prefix=True)] == expected
