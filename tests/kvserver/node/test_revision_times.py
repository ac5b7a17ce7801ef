"""From a time to a revision: over restarts, with a damaged file, with a clock that was set back."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

from kvserver import limits
from kvserver.config import Config
from kvserver.errors import NoLeaderError
from kvserver.node.core.revision_time_index import RevisionTimeIndex
from kvserver.node.revision_times import RevisionTimes
from kvserver.node.service import outcome
from kvserver.proto.times_pb2 import LocateRequest, LocateResponse
from kvserver.server import Server
from recipes import Client
from recipes.ctl.operations.undelete.revision_times import sighting_at, sighting_of_any, times_of

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


class ClockedMember:
    """The times of a real server, by a clock that the test sets."""

    def __init__(self, server: Server, kv: Client, path: Path) -> None:
        self.node, self.kv, self.path = server.service, kv, path
        self.now = 0.0
        self.restart()

    def restart(self, owner: str = "a") -> None:
        self.times = RevisionTimes(self.node, self.path, owner, lambda: self.now)
        self.times.load()

    async def sample_at(self, *seconds: int, writing: str = "app/k") -> None:
        for self.now in seconds:
            if writing:
                await self.kv.put(writing, "")
            await self.times.sample()

    async def revision_at(self, moment: float) -> int:
        answer = await outcome(self.times.locate, LocateRequest(unix_ms=int(moment * 1000)))
        return (await sighting_at(self.kv, b"app/", moment, LocateResponse.FromString(answer))).revision


def server_in(directory: Path) -> Server:
    return Server(Config(data_dir=str(directory / "data"), listen_client_urls=("http://127.0.0.1:0",)))


@pytest_asyncio.fixture
async def member(tmp_path: Path) -> AsyncIterator[ClockedMember]:
    async with server_in(tmp_path) as server, Client(server.client_url, timeout=60) as kv:
        yield ClockedMember(server, kv, tmp_path / "times")


async def test_time_to_revision_index_writes_nothing_while_idle_yet_resolves_idle_times_after_restart(
    member: ClockedMember,
) -> None:
    await member.sample_at(10, 11)
    written = member.path.read_bytes()
    await member.sample_at(*range(12, 50), writing="")
    assert member.path.read_bytes() == written
    await member.sample_at(50)
    member.restart()
    await member.sample_at(90, writing="")
    assert [await member.revision_at(moment) for moment in (10.9, 11.1, 30, 49.9, 70)] == [2, 3, 3, 3, 4]


async def test_time_to_revision_lookup_resolves_the_idle_time_before_the_last_write_after_a_restart(
    member: ClockedMember,
) -> None:
    await member.sample_at(10)
    await member.sample_at(50, writing="")
    await member.kv.delete("app/k")
    await member.times.wait_saved()
    member.restart()
    assert await member.revision_at(40) == 2


async def test_time_to_revision_lookup_tries_another_member_when_the_first_has_no_record(tmp_path: Path) -> None:
    async with (
        server_in(tmp_path / "a") as one,
        server_in(tmp_path / "b") as two,
        Client([one.client_url, two.client_url], timeout=60) as kv,
    ):
        with pytest.raises(LookupError, match="times start"):
            await sighting_of_any(kv, b"", 10.5)
        other = two if one.client_url.endswith(str(kv.connected_to)) else one
        other._revision_times._index.add(10_000, 1)
        assert (await sighting_of_any(kv, b"", 10.5)).revision == 1


async def test_time_to_revision_lookup_fails_for_a_time_in_a_partition_during_which_keys_changed(
    member: ClockedMember,
) -> None:
    await member.sample_at(10)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(member.node), "confirm_read", lambda _, done: done(NoLeaderError()))
        await member.sample_at(*range(11, 20), writing="")
    await member.sample_at(20)
    await member.sample_at(30, writing="other")
    with pytest.raises(LookupError, match=r"partitioned between revision 2 at .* and revision 3"):
        await member.revision_at(15)
    assert await member.revision_at(25) == 3


async def test_time_to_revision_lookup_rejects_a_time_that_occurred_twice_after_a_clock_set_back(
    member: ClockedMember,
) -> None:
    await member.sample_at(10, 11, 12, 11, 12, 13)
    member.restart()
    assert [await member.revision_at(moment) for moment in (10.5, 12.5)] == [2, 6]
    with pytest.raises(LookupError, match=r"set back.*\[3, 5\]"):
        await member.revision_at(11.5)


async def test_time_to_revision_index_skips_damaged_records_and_ignores_another_stores_file(
    member: ClockedMember,
) -> None:
    await member.sample_at(10, 20, 30)
    data = member.path.read_bytes()
    member.path.write_bytes(data[:28] + b"\x02" + data[29:] + b"torn")
    member.restart()
    await member.sample_at(40, 41)
    member.restart()
    assert [await member.revision_at(moment) for moment in (10.5, 30.5, 40.5)] == [2, 4, 5]
    with pytest.raises(LookupError, match="between revision 2"):
        await member.revision_at(20.5)
    member.restart(owner="b")
    with pytest.raises(LookupError, match="times start at revision 6"):
        await member.revision_at(40.5)


async def test_full_time_to_revision_index_downsamples_its_oldest_entries_to_one_per_hour(
    member: ClockedMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REVISION_TIMES_MAX", 16)
    await member.sample_at(2, 3, *range(3604, 3619))
    member.restart()
    assert [revision for _, revision in member.times.ages()] == [2, 4, *range(6, 19)]
    assert await member.revision_at(3606.5) == 6
    with pytest.raises(LookupError, match="between revision 2"):
        await member.revision_at(1000)
    await member.sample_at(*range(7200, 7203), *range(10_800, 10_830))
    assert len(list(member.times.ages())) <= 16


@pytest.mark.parametrize(
    ("seconds", "now", "expected"),
    [
        ((100, 130, 160), 170, [(60, 2), (30, 3), (0, 4)]),
        ((100, 130, 160), 10**9, [(60, 2), (30, 3), (0, 4)]),
        ((100, 130, 160), 5, []),
        ((100, 5, 160), 170, [(60, 2), (0, 4)]),
        ((100, 10**9, 160), 170, [(60, 2), (0, 4)]),
    ],
    ids=["right", "ahead now", "behind now", "was behind", "was ahead"],
)
async def test_wrong_wall_clock_does_not_make_revisions_look_older_than_they_are(
    member: ClockedMember, seconds: tuple[int, ...], now: int, expected: list[tuple[int, int]]
) -> None:
    await member.sample_at(*seconds)
    member.now = now
    member.restart()
    assert list(member.times.ages()) == expected


async def test_compaction_retention_counts_the_time_before_a_restart(tmp_path: Path) -> None:
    urls = ("http://127.0.0.1:0",)
    config = Config(data_dir=str(tmp_path), listen_client_urls=urls, auto_compaction_retention="72h")
    async with Server(config) as server, Client(server.client_url, timeout=60) as kv:
        member = ClockedMember(server, kv, tmp_path / "backdated")
        member.restart(owner=server._assembly.data_dir.pairing.random_id)
        await member.sample_at(*(int(time.time()) - hours * 3600 for hours in (100, 80, 60, 1)))
        # Defragmenting saves a snapshot, so the next start knows that these writes are committed.
        await kv.maintenance.defragment()
    member.path.replace(tmp_path / "member" / "times")
    async with Server(config) as server, asyncio.timeout(60):
        store = server._assembly.engine.machine.store
        while store.compact_revision < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        assert store.compact_revision == 3


async def test_unwritable_time_to_revision_index_file_logs_one_warning_and_lookups_still_work(
    member: ClockedMember, caplog: pytest.LogCaptureFixture
) -> None:
    member.path.mkdir()
    await member.sample_at(10, 11)
    assert await member.revision_at(10.5) == 2
    assert caplog.text.count("will not survive a restart") == 1


async def test_time_to_revision_index_drops_higher_revisions_when_a_lower_one_is_added() -> None:
    sightings = RevisionTimeIndex()
    for moment, revision in enumerate((2, 9, 5)):
        sightings.add(moment, revision)
    assert list(sightings.revisions) == [2, 5]


async def test_server_reports_the_same_timestamp_for_a_revision_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REVISION_TIME_CONFIRM_SECONDS_MAX", 600)
    answers = []
    for _ in range(2):
        async with server_in(tmp_path) as server, Client(server.client_url, timeout=60) as kv:
            answers.append((await times_of(kv, [1]))[1])
    assert answers[0] == answers[1]
