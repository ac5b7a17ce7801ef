"""Metrics: the names of etcd's, and how values become text."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Sequence

import pytest

from kvserver.metrics import DEFINITIONS, Histogram, Metrics
from kvserver.proto.rpc_pb2 import LeaseKeepAliveResponse, PutRequest, PutResponse, RangeResponse, ResponseHeader
from kvserver.wire.client import GrpcConnection
from tests.kvserver.web.http2_client import connected
from tests.kvserver.web.support import handled_calls, serving
from tests.support.waiting import eventually


def lines_of(metrics: Metrics) -> list[str]:
    return metrics.render().decode().splitlines()


def test_metrics_render_numbers_labels_and_histograms_as_prometheus_text() -> None:
    histogram = Histogram((0.5, 1.0))
    for value in (0.1, 0.7, 5.0):
        histogram.observe(value)
    metrics = Metrics()
    metrics.add_source(
        lambda: {
            "etcd_mvcc_put_total": 5,
            "etcd_server_proposals_committed_total": 6,
            "etcd_server_health_success": 7,
            "grpc_server_started_total": {("unary", "etcdserverpb.KV", "Put"): 8},
            "etcd_disk_wal_fsync_duration_seconds": histogram,
            "kvserver_something_new": 9,
        }
    )
    lines = lines_of(metrics)
    assert "etcd_mvcc_put_total 5" in lines
    assert "# TYPE etcd_mvcc_put_total counter" in lines
    assert "# TYPE etcd_server_proposals_committed_total gauge" in lines
    assert "etcd_server_health_success 7" in lines
    labels = 'grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"'
    assert f"grpc_server_started_total{{{labels}}} 8" in lines
    assert 'etcd_disk_wal_fsync_duration_seconds_bucket{le="0.5"} 1' in lines
    assert 'etcd_disk_wal_fsync_duration_seconds_bucket{le="+Inf"} 3' in lines
    assert "# TYPE etcd_server_health_success counter" in lines
    assert "etcd_disk_wal_fsync_duration_seconds_count 3" in lines
    assert "etcd_disk_wal_fsync_duration_seconds_sum 5.8" in lines
    assert "kvserver_something_new 9" in lines
    assert 'etcd_server_version{server_version="3.7.4"} 1' in lines
    assert any(line.startswith("process_resident_memory_bytes ") for line in lines)
    assert any(line.startswith("os_fd_used ") for line in lines)


def test_metric_callbacks_run_at_each_scrape_and_the_last_registered_one_wins() -> None:
    metrics = Metrics()
    number = iter(range(10))
    metrics.add_source(lambda: {"etcd_mvcc_put_total": 100})
    metrics.add_source(lambda: {"etcd_mvcc_put_total": next(number)})
    assert "etcd_mvcc_put_total 0" in lines_of(metrics)
    assert "etcd_mvcc_put_total 1" in lines_of(metrics)


def test_every_metric_definition_has_a_kind_help_and_conventional_name() -> None:
    for name, definition in DEFINITIONS.items():
        assert definition.kind in ("counter", "gauge", "histogram"), name
        assert definition.help, name
        assert definition.kind != "counter" or name.endswith("_total") or "_health_" in name, name


class Loads:
    """Notes on which threads a package is loaded."""

    def __init__(self, package: str) -> None:
        self.package = package
        self.threads: list[threading.Thread] = []

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> None:
        if name == self.package:
            self.threads.append(threading.current_thread())


@pytest.mark.asyncio
async def test_first_metrics_scrape_imports_prometheus_client_off_the_event_loop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in [name for name in sys.modules if name.partition(".")[0] == "prometheus_client"]:
        monkeypatch.delitem(sys.modules, name)
    loads = Loads("prometheus_client")
    monkeypatch.setattr(sys, "meta_path", [loads, *sys.meta_path])
    async with serving() as served:
        clients = [await served.connect() for _ in range(3)]
        assert not loads.threads, "the node starts without it"
        answers = await asyncio.gather(*(client.request("GET", "/metrics") for client in clients))
        for client in clients:
            await client.close()
    assert [answer.status for answer in answers] == [200, 200, 200]
    assert all(b"process_resident_memory_bytes " in answer.body for answer in answers)
    assert loads.threads
    assert threading.current_thread() not in loads.threads


@pytest.mark.asyncio
async def test_failed_metrics_scrape_returns_500(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(metrics: Metrics) -> None:
        raise ImportError("no such library")

    monkeypatch.setattr(Metrics, "load", fail)
    async with serving() as served:
        client = await served.connect()
        assert (await client.request("GET", "/metrics")).status == 500
        assert (await client.request("GET", "/version")).status == 200
        await client.close()


@pytest.mark.asyncio
async def test_metrics_count_client_port_traffic() -> None:
    async with serving() as served:
        connection = await GrpcConnection.connect("127.0.0.1", served.port)
        await connection.unary(b"/etcdserverpb.KV/Put", PutRequest(key=b"k").SerializeToString(), timeout_seconds=5)
        client = await served.connect()
        text = (await client.request("GET", "/metrics")).body.decode()
        put = 'grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"'
        assert f'grpc_server_handled_total{{grpc_code="OK",{put}}} 1' in text
        assert f"grpc_server_started_total{{{put}}} 1" in text
        assert 'kvserver_client_connections{protocol="grpc"} 1' in text
        assert 'kvserver_client_connections{protocol="http"} 1' in text
        assert "etcd_network_client_grpc_received_bytes_total " in text
        assert 'etcd_server_id{server_id="8e9e05c52164694d"} 1' in text
        assert "etcd_server_health_success 0" in text
        assert (await client.request("GET", "/metrics")).headers["content-type"].startswith("text/plain; version=0.0.4")
        await client.close()
        await connection.close()


def total(metrics: Metrics, name: str) -> int:
    return sum(int(line.split()[-1]) for line in lines_of(metrics) if line.startswith(name))


@pytest.mark.asyncio
async def test_gateway_calls_are_counted_by_status_code() -> None:
    async with serving() as served:
        client = await served.connect()
        for path, body in [("put", b"{}"), ("put", b"{}"), ("put", b"not JSON"), ("txn", b"{}")]:
            await client.request("POST", f"/v3/kv/{path}", body)
        await client.request("POST", "/v3/kv/compaction", b"{}", {"Grpc-Timeout": "1m"})
        conn, stream_id = served.rpcs.waiting.pop()
        # This response comes after the deadline, so it must not be counted as a success.
        conn.respond(stream_id, b"")
        await client.close()

        assert handled_calls(served) == {("Put", "OK"): 2, ("Txn", "Internal"): 1, ("Compact", "DeadlineExceeded"): 1}
        assert total(served.web.metrics, "grpc_server_started_total") == 4
        assert total(served.web.metrics, "grpc_server_msg_sent_total") == 2


@pytest.mark.asyncio
async def test_gateway_wait_that_reaches_its_deadline_or_is_abandoned_counts_as_cancelled() -> None:
    async with serving() as served:
        for timeout in ("200m", "1H"):
            client = await served.connect()
            head = (
                f"POST /v3/watch HTTP/1.1\r\nHost: x\r\nGrpc-Timeout: {timeout}\r\nTransfer-Encoding: chunked\r\n\r\n"
            )
            await client.send(head.encode() + b"2\r\n{}\r\n")
            await client.head()
            if timeout == "200m":
                assert b"deadline exceeded" in await client.ended()
            await client.close()
        await eventually(lambda: all(call.was_closed.is_set() for call in served.rpcs.streams))
        assert handled_calls(served) == {("Watch", "Canceled"): 2}


@pytest.mark.asyncio
async def test_unary_gateway_call_counts_as_cancelled_once_its_client_disconnects() -> None:
    async with serving() as served:
        client = await served.connect()
        # A chunked body keeps the request off the fast path, which completes a call even after a disconnect.
        head = b"POST /v3/kv/compaction HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
        await client.send(head + b"2\r\n{}\r\n0\r\n\r\n")
        await eventually(lambda: served.rpcs.waiting)
        await client.close()
        await eventually(lambda: handled_calls(served))
        assert handled_calls(served) == {("Compact", "Canceled"): 1}


@pytest.mark.asyncio
async def test_gateway_counts_a_stream_message_that_is_sent_in_parts() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.send(b"POST /v3/watch HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n")
        await client.head()
        (call,) = served.rpcs.streams
        call.stream.send_in_parts(b"", b"")
        assert total(served.web.metrics, "grpc_server_msg_sent_total") == 2
        await client.close()


@pytest.mark.asyncio
async def test_requests_without_a_client_version_are_counted_as_unknown() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.request("POST", "/v3/kv/put", b"{}")
        await client.close()
        counted = 'etcd_server_client_requests_total{client_api_version="unknown",type="unary"} 1'
        assert counted in lines_of(served.web.metrics)


@pytest.mark.asyncio
async def test_gateway_counts_the_single_response_of_a_call_that_can_wait() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.request("POST", "/v3/lock/lock", b"{}")
        await client.close()
        assert total(served.web.metrics, "grpc_server_msg_sent_total") == 1


@pytest.mark.asyncio
async def test_gateway_traffic_is_counted_as_protobuf_messages() -> None:
    large = RangeResponse(kvs=[{"key": b"k"}] * 100_000).SerializeToString()
    async with serving() as served:
        served.rpcs.range_answer = large
        client = await served.connect()
        await client.request("POST", "/v3/kv/put", b'{"key":"YQ=="}')
        await client.request("POST", "/v3/kv/range", b'{"key":"YQ=="}')
        await client.send(b'POST /v3/lease/keepalive HTTP/1.1\r\nHost: x\r\nContent-Length: 16\r\n\r\n{"ID":1}{"ID":1}')
        await eventually(lambda: ("LeaseKeepAlive", "OK") in handled_calls(served))
        await client.close()

        metrics = served.web.metrics
        assert total(metrics, "grpc_server_msg_received_total") == total(metrics, "grpc_server_msg_sent_total") == 4
        assert total(metrics, "etcd_mvcc_range_total") == 1
        assert total(metrics, "etcd_network_client_grpc_received_bytes_total") == 3 + 3 + 2 + 2
        put, renewal = PutResponse(header=ResponseHeader(revision=2)), LeaseKeepAliveResponse(ID=1, TTL=9)
        sent = put.ByteSize() + len(large) + 2 * renewal.ByteSize()
        assert total(metrics, "etcd_network_client_grpc_sent_bytes_total") == sent


@pytest.mark.asyncio
async def test_gateway_traffic_over_http2_is_counted_once() -> None:
    async with serving() as served, connected(served) as client:
        await client.request("POST", "/v3/kv/put", b'{"key":"YQ=="}')
        metrics = served.web.metrics
        assert handled_calls(served) == {("Put", "OK"): 1}
        assert total(metrics, "etcd_network_client_grpc_received_bytes_total") == served.grpc.bytes_received
        assert total(metrics, "etcd_network_client_grpc_sent_bytes_total") == served.grpc.bytes_sent


def test_histogram_records_a_batch_of_values_the_same_as_observing_each_one() -> None:
    values = [8.0, 0.5, 0.0, 2.0, 0.75, 0.5]
    together, singly = Histogram((0.5, 2.0, 4.0)), Histogram((0.5, 2.0, 4.0))
    for value in values:
        singly.observe(value)
    together.take(values)
    assert (together.counts, together.total, values) == (singly.counts, singly.total, [])
