"""What an earlier release stored opens whole, and that release can go on with it afterwards."""

from __future__ import annotations

from pathlib import Path

import pytest

from recipes.sync import Client
from tests.interop.stores import file_of, store_of
from tests.released.checkout import FIRST, SECOND, server
from tests.support.clusters import OURS, ClusterProcesses

pytestmark = pytest.mark.processes


@pytest.mark.parametrize(
    ("releases", "restored"),
    [((FIRST, None), False), ((SECOND, None, SECOND, None), True), ((None, SECOND), False)],
    ids=["from 0.1.0", "restored by 0.2.0, to and fro", "back to 0.2.0"],
)
def test_a_member_with_a_wal_dir_changes_its_release(
    tmp_path: Path, releases: tuple[str | None, ...], restored: bool
) -> None:
    args = [f"--wal-dir={tmp_path / 'log'}"]
    expected = []
    if restored:
        (tmp_path / "backup.db").write_bytes(file_of(store_of([("put", b"n/", b"saved")])))
        args.append(f"--initial-snapshot={tmp_path / 'backup.db'}")
        expected.append("saved")
    programs = [server(release) if release else OURS for release in releases]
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
