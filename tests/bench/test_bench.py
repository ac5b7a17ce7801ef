"""The benchmark tool itself: what it reads, what it computes, and that its generators count right."""

from __future__ import annotations

import asyncio
import itertools
import re
import struct
import time
import urllib.request
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from kvserver.proto.rpc_pb2 import LeaseKeepAliveRequest, LeaseKeepAliveResponse
from tests.bench import __main__, lean, load, paced, report
from tests.bench.case import Case, Metric, Settings
from tests.bench.cases import SIX, all_cases
from tests.bench.figures import percentile
from tests.bench.generators import Renewals
from tests.bench.report import Row
from tests.bench.servers import BenchServer
from tests.support.processes import NodeProcess

pytestmark = pytest.mark.slow

H2LOAD = "finished in 2.00s, 656.50 req/s, 61.55KB/s\nrequests: 1313 total, 1313 started, 1313 done, {}, 0 timeout\n"


def test_parse_h2load_rejects_a_run_with_failed_requests() -> None:
    assert load.parse_h2load(H2LOAD.format("1313 succeeded, 0 failed, 0 errored")) == (656.5, 1313)
    with pytest.raises(load.LoadError, match="1 failed"):
        load.parse_h2load(H2LOAD.format("1312 succeeded, 1 failed, 0 errored"))
    with pytest.raises(load.LoadError, match="no summary"):
        load.parse_h2load("")


def test_parse_wrk_rejects_a_run_with_failed_requests() -> None:
    assert load.parse_wrk("Requests/sec:   8500.25\n") == 8500.25
    for complaint in ("Non-2xx or 3xx responses: 3", "Socket errors: connect 0, read 1, write 0, timeout 0"):
        with pytest.raises(load.LoadError):
            load.parse_wrk(f"{complaint}\nRequests/sec:   8500.25\n")


def row(name: str, ours: list[float], theirs: list[float], *, higher_is_better: bool = True) -> Row:
    return Row(Metric(name, higher_is_better=higher_is_better), "", runs={"kvserver": ours, "etcd": theirs})


def test_benchmark_ratio_compares_medians_and_exceeds_one_when_kvserver_is_better() -> None:
    assert row("rate", [10, 30, 20], [5, 500, 10]).ratio == 2.0
    assert row("latency", [10.0], [5.0], higher_is_better=False).ratio == 0.5
    assert row("only ours", [10.0], []).ratio is None
    assert row("spread", [10.0, 12.0, 10.0], [5.0]).spread == pytest.approx(0.2)


def test_benchmark_report_gives_a_geometric_mean_only_when_all_six_main_cases_ran() -> None:
    rows = [row(case.metrics[0].name, [2.0], [1.0]) for case in SIX[:5]]
    assert report.verdict(rows) == {}
    rows.append(row(SIX[5].metrics[0].name, [128.0], [1.0]))
    found = report.verdict(rows)
    assert found["geometric_mean_of_six"] == pytest.approx(4.0)
    assert found["smallest_of_six"] == 2.0
    assert "4.00" in report.summary(rows)


def test_bench_table_has_a_row_per_metric_and_metric_names_are_unique() -> None:
    text = report.table([row("a", [1234.0], [1.0]), row("a longer name", [1.0], [])])
    assert text.splitlines()[2].split() == ["a", "/s", "1,234", "1", "1234.00", "0%"]
    assert text.splitlines()[3].split() == ["a", "longer", "name", "/s", "1", "-", "-", "0%"]
    names = [metric.name for case in all_cases(Settings(1, None)) for metric in case.metrics]  # type: ignore[arg-type]
    assert len(names) == len(set(names))


def test_bench_percentile_weights_samples_by_count() -> None:
    assert percentile([(5.0, 1), (1.0, 98), (9.0, 1)], 0.5) == 1.0
    assert percentile([(5.0, 1), (1.0, 98), (9.0, 1)], 0.99) == 5.0
    assert percentile([(5.0, 1), (1.0, 98), (9.0, 1)], 1.0) == 9.0


@pytest.mark.asyncio
@pytest.mark.parametrize("step", [1, 2, 3, 7, 1000])
async def test_benchmark_grpc_client_counts_messages_correctly_however_the_bytes_are_split(step: int) -> None:
    counted: dict[int, int] = {}
    ended = []
    connection = lean.LeanConnection("host")
    connection.on_messages = lambda stream_id, count: counted.update({stream_id: counted.get(stream_id, 0) + count})
    connection.on_end = ended.append
    one = lean.message(b"x" * 10) + lean.message(b"") + lean.message(b"y" * 300)
    frames = [lean.frame(lean.SETTINGS, 0, 0, b""), lean.frame(lean.HEADERS, lean.END_HEADERS, 1, b"\x88")]
    for at in range(0, len(one), 11):
        frames.append(lean.frame(lean.DATA, 0, 1, one[at : at + 11]))
        frames.append(lean.frame(lean.DATA, 0, 3, lean.message(b"z")))
    frames.append(lean.frame(lean.HEADERS, lean.END_HEADERS | lean.END_STREAM, 1, b""))
    stream = b"".join(frames)
    for at in range(0, len(stream), step):
        connection.data_received(stream[at : at + step])
    assert counted == {1: 3, 3: len(range(0, len(one), 11))}
    assert ended == [1]


@pytest.mark.asyncio
async def test_lean_client_respects_the_servers_flow_control_window() -> None:
    connection = lean.LeanConnection("host")
    sent: list[bytes] = []
    connection._out = sent
    for _ in range(4):
        connection.call("/path", b"x" * 20_000)
    assert sum(len(piece) > 20_000 for piece in sent) == 3
    connection.data_received(lean.frame(lean.WINDOW_UPDATE, 0, 0, struct.pack(">I", 20_000)))
    assert sum(len(piece) > 20_000 for piece in sent) == 4
    await asyncio.sleep(0)


@pytest.mark.asyncio
@pytest.mark.parametrize("step", [1, 7, 50, 1000])
async def test_lease_benchmark_counts_each_keepalive_response_and_sends_a_new_request_for_it(step: int) -> None:
    connection = Renewals("host")
    leases = {1: 300, 3: 4}
    for lease_id in leases.values():
        connection.renew(lease_id)
    connection._out = sent = []

    def data(stream_id: int, body: LeaseKeepAliveRequest | LeaseKeepAliveResponse) -> bytes:
        return lean.frame(lean.DATA, 0, stream_id, lean.message(body.SerializeToString()))

    answers = {stream_id: data(stream_id, LeaseKeepAliveResponse(ID=leases[stream_id], TTL=60)) for stream_id in leases}
    ping = lean.frame(lean.PING, 0, 0, bytes(8))
    stream = 10 * (answers[1] + 2 * answers[3]) + ping + answers[1]
    for at in range(0, len(stream), step):
        connection.data_received(stream[at : at + step])
    assert connection.answers == 31
    requests = [data(stream_id, LeaseKeepAliveRequest(ID=leases[stream_id])) for stream_id in leases]
    assert [b"".join(sent).count(request) for request in requests] == [11, 20]


@pytest.mark.asyncio
async def test_fixed_rate_load_generator_keeps_the_original_schedule_after_a_stall() -> None:
    asked: list[float] = []

    def ask(number: int, due: float) -> None:
        if number == 5:
            # Simulate a busy machine on which the load generator is not scheduled for a while.
            time.sleep(0.1)
        asked.append(due)

    await paced.keep_pace(ask, 0.01, lambda due: bool(asked) and due > asked[0] + 0.075)
    assert len(asked) == 8
    assert [round(later - due, 3) for due, later in itertools.pairwise(asked)] == [0.01] * (len(asked) - 1)


class Refusing(Case):
    """One whose first round on etcd fails."""

    name = "refusing"
    metrics = (Metric(name),)

    def command(self, settings: Settings) -> str:
        return "command"

    def run(self, server: BenchServer, settings: Settings) -> dict[str, float]:
        if server.kind == "etcd" and not server.args:
            server.args = ["run before"]
            raise load.LoadError("refused")
        return {self.name: 7.0}


def test_failed_bench_round_is_reported_and_other_rounds_are_kept(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    monkeypatch.setattr(__main__, "REST_SECONDS", 0)
    monkeypatch.setattr(__main__, "start", lambda kind, *rest: MagicMock(kind=kind, args=[]))
    rows = report.rows_of(Refusing(), "")
    __main__.measure(Refusing(), rows, Settings(1, tmp_path), 3, 1)
    assert rows[0].runs == {"kvserver": [7.0] * 3, "etcd": [7.0] * 2}
    assert "refusing, round 1, etcd: refused" in capsys.readouterr().err


def test_bench_load_generators_report_their_work_on_a_real_node() -> None:
    with NodeProcess() as node:
        done = load.generator(load.generator_command(node.endpoint, "load", keys=300, value_bytes=64))
        assert done["rate"] > 0
        with load.Companion(load.generator_command(node.endpoint, "probe")) as probe:
            begin = time.monotonic()
            done = load.generator(load.generator_command(node.endpoint, "watch", watchers=200, seconds=0.2))
            end = time.monotonic()
            latencies = probe.finish(begin, end)
        assert done["events"] >= 1
        assert done["rate"] * 0.2 <= 200 * done["events"] <= done["rate"] * (end - begin)
        for kind in ("read", "write"):
            assert latencies[f"{kind}_count"] >= 100
            assert 0 < latencies[f"{kind}_p50"] <= latencies[f"{kind}_p99"] <= latencies[f"{kind}_max"]
        done = load.generator(load.generator_command(node.endpoint, "keepalive", seconds=0.2))
        with urllib.request.urlopen(f"{node.client_url}/metrics", timeout=60) as response:
            renewed = re.search(r"^etcd_debugging_lease_renewed_total (\S+)$", response.read().decode(), re.MULTILINE)
        assert renewed is not None
        # The server may have counted up to 100 more renewals, because one can be in flight on each stream.
        assert 100 <= done["answers"] <= float(renewed[1]) <= done["answers"] + 100
