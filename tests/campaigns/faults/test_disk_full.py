"""Real processes on a small volume: nothing acknowledged is lost, and they recover without an operator."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from recipes.errors import ClientError
from recipes.sync import Client
from tests.compatibility.released.checkout import V0_4, server
from tests.support.clusters import OURS, ClusterProcesses, MemberProcess
from tests.support.small_disk import fill_disk, small_disk
from tests.support.waiting import SECONDS_MAX, until

pytestmark = [pytest.mark.processes, pytest.mark.slow]

MIB = 1024 * 1024
DISK_BYTES = 24 * MIB
VALUE_BYTES = 250_000


@pytest.fixture
def disk() -> Iterator[Path]:
    with small_disk(DISK_BYTES) as path:
        yield path


def value(number: int) -> bytes:
    return Random(number).randbytes(VALUE_BYTES)


def accepts(kv: Client, key: str, data: bytes) -> bool:
    try:
        kv.put(key, data)
    except ClientError:
        return False
    return True


def stored(kv: Client, key: str) -> bytes | None:
    item = kv.get(key)
    return None if item is None else item.value


def overwrite_twice_the_disk(member: MemberProcess) -> None:
    with Client(member.endpoint, timeout=SECONDS_MAX) as kv:
        for number in range(2 * DISK_BYTES // VALUE_BYTES):
            kv.put("status", value(number))


def test_a_server_resumes_after_another_program_has_filled_its_disk(disk: Path) -> None:
    with ClusterProcesses(size=1, directory=disk) as cluster, Client(cluster.endpoints, timeout=SECONDS_MAX) as kv:
        member = cluster["m1"]
        kv.put("before", value(0))
        fill_disk(disk / "foreign")
        count = next(number for number in range(100) if not accepts(kv, f"item/{number}", value(number)))
        assert stored(kv, "before") == value(0)
        (disk / "foreign").unlink()
        until(lambda: accepts(kv, "after", value(1)), member.log_tail)
        until(lambda: not kv.maintenance.alarms(), member.log_tail)
        overwrite_twice_the_disk(member)
        member.kill()
        member.start()
        assert [stored(kv, f"item/{number}") for number in range(count)] == list(map(value, range(count)))


@pytest.mark.parametrize("keys", [1, 1000], ids=["history", "live data"])
def test_server_recovers_a_data_dir_that_release_0_4_0_left_on_a_full_disk(disk: Path, keys: int) -> None:
    (disk / "foreign").write_bytes(bytes(2 * MIB))
    acknowledged = {}
    # The quota is much larger than the disk, and results in WAL segments of 4 MiB.
    with ClusterProcesses(server(V0_4), 1, args=[f"--quota-backend-bytes={32 * MIB}"], directory=disk) as cluster:
        member = cluster["m1"]
        with Client(member.endpoint, timeout=5) as kv:
            for number in range(200):
                key = f"item/{number % keys}"
                if not accepts(kv, key, value(number)):
                    break
                acknowledged[key] = value(number)
        assert member.wait_end() == 1
        assert "No space left" in member.log_tail()
        fill_disk(disk / "rest")
        (disk / "foreign").unlink()
        member.program = OURS
        member.start()
        with Client(member.endpoint, timeout=SECONDS_MAX) as kv:
            assert {key: stored(kv, key) for key in acknowledged} == acknowledged
            kv.delete("item/", prefix=True)
            until(lambda: accepts(kv, "new", 4 * value(0)), member.log_tail)
        overwrite_twice_the_disk(member)


def test_follower_with_a_small_disk_lowers_the_cluster_quota_and_keeps_replicating(disk: Path) -> None:
    cluster = ClusterProcesses()
    small = cluster["m3"]
    small.data_dir = disk / "data"
    with cluster, Client(cluster["m1"].endpoint, timeout=SECONDS_MAX) as kv:
        until(lambda: kv.maintenance.status().db_size_quota_bytes < DISK_BYTES, "the limit is not published")
        overwrite_twice_the_disk(cluster["m1"])
        count = next(number for number in range(100) if not accepts(kv, f"item/{number}", value(number)))
        until(kv.maintenance.alarms, "no alarm")
        assert [alarm.member_id for alarm in kv.maintenance.alarms()] == [small.founding_id]
        with Client(small.endpoint, timeout=SECONDS_MAX) as follower:
            assert stored(follower, f"item/{count - 1}") == value(count - 1)
