"""Slow requests are logged with their cause and counted; all requests are in the histograms that etcd has."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from kvserver.config import Config
from kvserver.mvcc import Store
from kvserver.node.core.applier import EntryApplier, JobQueue
from kvserver.node.request_latency import SlowRequest
from kvserver.node.service import NodeService
from kvserver.node.shell.slow_requests import LINES_PER_SECOND_MAX
from kvserver.proto.rpc_pb2 import AuthUserAddRequest, MemberAddRequest, RangeRequest
from kvserver.server import Server
from kvserver.storage import Wal
from recipes import Client, ClientError, Get, Put
from tests.support.clusters import ClusterProcesses
from tests.support.etcd import OLD, GenuineEtcd, newest
from tests.support.processes import NodeProcess

pytestmark = pytest.mark.slow


class SteppedClock:
    """Stands still but for what a test makes slow."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._monkeypatch = monkeypatch
        self._now = 1000.0

    def monotonic(self) -> float:
        return self._now

    def slow_down(self, owner: object, name: str, *, after: str, containing: str) -> None:
        """Have the first call of a function take two seconds after a request that contains a text has arrived.

        An earlier call could be the node's own work, such as the entry that it proposes on its first tick.
        """
        handle, quick = getattr(NodeService, after), getattr(owner, name)

        def slow(*arguments: Any, **named: Any) -> Any:
            setattr(owner, name, quick)
            self._now += 2
            return quick(*arguments, **named)

        def arrive(*arguments: Any) -> None:
            if containing in repr(arguments[1:3]):
                self._monkeypatch.setattr(owner, name, slow)
            handle(*arguments)

        self._monkeypatch.setattr(NodeService, after, arrive)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SteppedClock:
    return SteppedClock(monkeypatch)


def node(directory: Path, clock: SteppedClock, **settings: Any) -> Server:
    urls = ("http://127.0.0.1:0",)
    return Server(
        Config(data_dir=str(directory), listen_client_urls=urls, listen_peer_urls=urls, **settings), clock=clock
    )


def lines(caplog: pytest.LogCaptureFixture) -> list[dict[str, Any]]:
    return [vars(record) for record in caplog.records if record.name.endswith("slow_requests")]


async def scrape(url: str) -> dict[str, float]:
    def read() -> list[str]:
        with urllib.request.urlopen(f"{url}/metrics", timeout=30) as answer:
            return answer.read().decode().splitlines()

    samples = (line.rpartition(" ") for line in await asyncio.to_thread(read) if not line.startswith("#"))
    return {name: float(value) for name, _, value in samples}


@pytest.mark.asyncio
@pytest.mark.parametrize("repeats", [1, 150_000], ids=["on the loop", "on the log thread"])
async def test_slow_request_log_attributes_a_slow_wal_write_to_the_disk(
    tmp_path: Path, clock: SteppedClock, caplog: pytest.LogCaptureFixture, repeats: int
) -> None:
    clock.slow_down(Wal, "_write", after="put", containing="secret")
    async with node(tmp_path, clock) as server, Client(server.client_url) as kv:
        await kv.put("quick", "v")
        await kv.put("slow", "secret" * repeats)
    (line,) = lines(caplog)
    assert (line["message"], line["key"], line["spent"]) == ("slow request: Put took 2.000 s", "slow", {"disk": 2})
    assert line["request-bytes"] > 6 * repeats
    assert line["remote"].startswith("127.0.0.1:")
    assert "secret" not in str(line)


@pytest.mark.asyncio
async def test_slow_request_log_says_whether_the_time_went_to_applying_a_range_scan_or_a_stall(
    tmp_path: Path, clock: SteppedClock, caplog: pytest.LogCaptureFixture
) -> None:
    clock.slow_down(EntryApplier, "apply", after="txn", containing="slow")
    clock.slow_down(JobQueue, "work", after="range", containing="range_end")
    clock.slow_down(Store, "range", after="range", containing="keys_only")
    async with node(tmp_path, clock) as server, Client(server.client_url) as kv:
        for start in range(0, 5000, 125):
            await kv.txn(then=[Put(f"k/{number}", "v") for number in range(start, start + 125)])
        await kv.txn(then=[Put("a", "slow"), Put("b", "2")])
        await kv.rpc.kv.range(RangeRequest(key=b"k/", range_end=b"k0"))
        await kv.rpc.kv.range(RangeRequest(key=b"b", keys_only=True))
        samples = await scrape(server.client_url)
    txn, scan, get = lines(caplog)
    assert (txn["key"], txn["operations"], txn["spent"]) == ("a", 2, {"apply": 2})
    assert (scan["range-end"], scan["response-bytes"] > 50_000, scan["spent"]) == ("k0", True, {"scan": 2})
    assert (get["key"], next(iter(get["spent"]))) == ("b", "stall")
    assert samples['etcd_server_range_duration_seconds_sum{success="true"}'] == 4


@pytest.mark.asyncio
async def test_slow_requests_are_all_counted_but_logging_is_rate_limited(
    tmp_path: Path, clock: SteppedClock, caplog: pytest.LogCaptureFixture
) -> None:
    async with node(tmp_path, clock) as server:
        for started in [0.0] * 100 + [0.9, 1.0]:
            server.service.times.on_slow(SlowRequest("Put", None, 0, "", b"", started, 2.0))
        assert (await scrape(server.client_url))['kvserver_slow_requests_total{method="Put"}'] == 102
    left_out = [line.get("not-logged-before", 0) for line in lines(caplog)]
    assert left_out == [0] * LINES_PER_SECOND_MAX + [101 - LINES_PER_SECOND_MAX]


@pytest.mark.asyncio
@pytest.mark.parametrize(("seconds", "count"), [(3.0, 0), (1.0, 1)])
async def test_slow_request_threshold_is_configurable_and_passwords_are_not_logged(
    tmp_path: Path, clock: SteppedClock, caplog: pytest.LogCaptureFixture, seconds: float, count: int
) -> None:
    async with (
        node(tmp_path, clock, warning_unary_request_duration=seconds, bcrypt_cost=4) as server,
        Client(server.client_url) as kv,
    ):
        await kv.put("quick", "v")
        clock.slow_down(Wal, "_write", after="change_auth", containing="ada")
        await kv.rpc.auth.user_add(AuthUserAddRequest(name="ada", password="secret"))
    assert len(lines(caplog)) == count
    assert not any("secret" in str(line) or "request-bytes" in line for line in lines(caplog))


@pytest.mark.asyncio
@pytest.mark.processes
async def test_slow_request_log_attributes_time_to_unresponsive_members() -> None:
    with ClusterProcesses(size=2, args=["--experimental-warning-unary-request-duration=200ms"]) as cluster:
        asked, other = cluster["m1"], cluster["m2"]
        async with Client(asked.endpoint, timeout=30) as kv:
            await kv.put("quick", "v")
            os.kill(other.pid, signal.SIGSTOP)
            try:
                put = asyncio.create_task(kv.put("slow", "v"))
                while not (await scrape(asked.client_url))["etcd_server_proposals_pending"]:
                    assert not put.done()
                # This sleep is not synchronisation: it is the delay that makes the request slow.
                await asyncio.sleep(0.4)
            finally:
                os.kill(other.pid, signal.SIGCONT)
            await put
        (line,) = (json.loads(line) for line in asked.log_path.read_text().splitlines() if '"key":"slow"' in line)
    assert line["spent"]["members"] > 0


@pytest.mark.asyncio
@pytest.mark.processes
async def test_snapshot_duration_metrics_are_recorded_on_sender_and_receiver() -> None:
    with ClusterProcesses(size=1, args=["--snapshot-count=5", "--snapshot-catchup-entries=1"]) as cluster:
        first, second = cluster["m1"], cluster.newcomer("m2")
        async with Client(first.endpoint, timeout=30) as kv:
            while (await scrape(first.client_url))["etcd_snap_fsync_duration_seconds_count"] < 3:
                await asyncio.gather(*(kv.put("k", "v" * 1000) for _ in range(500)))
            await kv.rpc.cluster.member_add(MemberAddRequest(peerURLs=[second.peer_url]))
        samples = await scrape(second.start().client_url)
    assert (
        samples["etcd_snap_db_save_total_duration_seconds_sum"] > samples["etcd_snap_db_fsync_duration_seconds_sum"] > 0
    )


@pytest.mark.asyncio
@pytest.mark.processes
async def test_same_requests_produce_the_same_metric_series_as_on_etcd() -> None:
    if newest() == OLD:
        pytest.skip("etcd 3.5.1 lacks some of these metrics")
    families = ("etcd_server_request_duration", "etcd_server_range_duration", "etcd_disk_wal_write_dur", "etcd_snap_")
    found = []
    for server in (NodeProcess(), GenuineEtcd(release=newest())):
        with server:
            before = await scrape(server.client_url)
            async with Client(server.endpoint, timeout=30) as kv:
                await kv.put("k", "v")
                await kv.rpc.kv.range(RangeRequest(key=b"k"))
                await kv.rpc.kv.range(RangeRequest(key=b"k", keys_only=True))
                with pytest.raises(ClientError):
                    await kv.rpc.kv.range(RangeRequest(key=b"k", revision=99))
                await kv.txn(then=[Get("k")])
                await kv.txn(then=[Put("k", "w")])
                await kv.delete("k")
                await kv.compact(2)
                await kv.rpc.auth.user_add(AuthUserAddRequest(name="ada", password="secret"))
                await kv.maintenance.status()
            # Scrape twice, to check that scraping does not count any request again.
            await scrape(server.client_url)
            after = await scrape(server.client_url)
        assert [value for name, value in after.items() if name.startswith("etcd_network_known_peers")] == [1]
        found.append(
            {
                name: value - before.get(name, 0) if "request_duration_seconds_count" in name else None
                for name, value in after.items()
                # Ignore the requests of the `Cluster...` types, which etcd proposes on its own.
                if name.startswith(families) and 'type="Cluster' not in name
            }
        )
    assert found[0] == found[1]
