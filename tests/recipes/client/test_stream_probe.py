"""A watch stream behind a proxy that answers pings itself, against scripted responses. In virtual time."""

from __future__ import annotations

import asyncio
from itertools import pairwise
from types import SimpleNamespace

import pytest

from kvserver.proto import rpc_pb2
from recipes.client.transport.silence import CHECK_SECONDS, QUIET_SECONDS, SILENT_SECONDS
from tests.recipes.client.scripted import REVISION, Server, Stream
from tests.support.virtual_time import elapsed, in_virtual_time

virtual = in_virtual_time()

REPORTED_AT = CHECK_SECONDS + SILENT_SECONDS
"""The first check finds the response that has started the watch."""

PROGRESS = rpc_pb2.WatchResponse(watch_id=-1)
BOTH_FILTERS = [rpc_pb2.WatchCreateRequest.NOPUT, rpc_pb2.WatchCreateRequest.NODELETE]


def behind_proxy() -> Server:
    server = Server()
    server.channel.open_connection.is_direct = False
    server.channel.open_connection.silent_seconds = 0.0
    return server


def kinds(stream: Stream) -> list[str]:
    return [rpc_pb2.WatchRequest.FromString(sent).WhichOneof("request_union").partition("_")[0] for sent in stream.sent]


@virtual
async def test_stream_that_goes_directly_to_kvserver_is_never_probed() -> None:
    server = Server()
    watch = await server.started()
    await asyncio.sleep(600)
    assert (kinds(server.stream), watch.sink.take()) == (["create"], [])


@virtual
async def test_stream_is_not_probed_while_it_receives_parts_of_a_response_or_has_no_watch() -> None:
    server = behind_proxy()
    watch = await server.started()
    for _ in range(10):
        await asyncio.sleep(QUIET_SECONDS - 1)
        server.stream.received_bytes += 1
    watch.close()
    await asyncio.sleep(600)
    assert (kinds(server.stream), len(server.channel.streams)) == (["create", "cancel"], 1)


@virtual
async def test_member_that_answers_progress_requests_gets_no_other_request() -> None:
    server = behind_proxy()
    watch = await server.started()
    await asyncio.sleep(1)
    for _ in range(3):
        await asyncio.sleep(QUIET_SECONDS + CHECK_SECONDS)
        await server.stream.respond(PROGRESS)
    assert (kinds(server.stream), watch.sink.take()) == (["create", *["progress"] * 3], [])


@virtual
async def test_member_that_ignores_progress_requests_is_probed_with_a_watch_of_readable_keys() -> None:
    server = behind_proxy()
    watch = await server.started(b"readable")
    await asyncio.sleep(REPORTED_AT - 1)
    _, probe = server.creates
    assert (probe.key, list(probe.filters), server.cancelled_ids) == (b"readable", BOTH_FILTERS, [probe.watch_id])
    await server.respond(probe.watch_id, created=True)
    await asyncio.sleep(QUIET_SECONDS)
    assert (watch.sink.take(), len(server.channel.streams)) == ([], 1)


@virtual
async def test_silent_stream_is_reported_and_moves_to_the_first_stream_that_answers() -> None:
    server = behind_proxy()
    watch = await server.started()
    silences = []
    watch.sink.on_interrupted = lambda: silences.append((elapsed(), server.hub.silent_seconds))
    await asyncio.sleep(REPORTED_AT + 7)
    old, silent_too, new = server.channel.streams
    assert silences == [(pytest.approx(REPORTED_AT, abs=0.1), SILENT_SECONDS)]
    assert (old.is_cancelled, silent_too.is_cancelled) == (False, True)
    await server.respond(server.creates[0].watch_id, created=True)
    await asyncio.sleep(3)
    probe, resumed = server.creates
    assert (old.is_cancelled, server.stream, server.cancelled_ids) == (True, new, [probe.watch_id])
    assert (resumed.start_revision, list(resumed.filters)) == (REVISION + 1, [])
    await server.respond(watch, created=True)
    assert (watch.sink.take(), server.hub.was_silent()) == (["resumed"], False)


@virtual
async def test_frozen_server_keeps_its_stream_and_gets_few_new_ones() -> None:
    server = behind_proxy()
    watch = await server.started()
    old = server.stream
    await asyncio.sleep(300)
    assert watch.sink.take() == ["interrupted"]
    waits = [later.opened_at - one.opened_at for one, later in pairwise(server.channel.streams[1:])]
    assert [int(wait) for wait in waits[:2]] == [4, 8]
    assert 32 <= max(waits) <= 35
    # The thawed server answers the new stream just before the old one.
    await server.respond(server.creates[0].watch_id, created=True)
    await old.respond(PROGRESS)
    await asyncio.sleep(1)
    assert watch.sink.take() == ["resumed"]
    assert [stream for stream in server.channel.streams if not stream.is_cancelled] == [old]


@virtual
async def test_stream_that_the_cluster_rejects_replaces_nothing() -> None:
    server = behind_proxy()
    await server.started()
    old = server.stream
    await asyncio.sleep(REPORTED_AT + 1)
    await server.stream.fail(message="etcdserver: no leader")
    await asyncio.sleep(3)
    await server.stream.respond(None)
    await asyncio.sleep(1)
    assert [stream.is_cancelled for stream in server.channel.streams[:3]] == [False, True, True]
    assert server.hub._stream is old


@virtual
async def test_watch_whose_creation_takes_25_seconds_starts() -> None:
    server = behind_proxy()
    await server.started(b"quick")
    slow = await server.add(b"slow")
    old = server.stream
    await asyncio.sleep(25)
    assert [create.key for create in server.creates] == [b"slow"]
    created = rpc_pb2.WatchResponse(header={"revision": REVISION}, watch_id=slow.watch_id, created=True)
    await old.respond(created)
    assert (f"started at {REVISION}" in slow.sink.take(), old.is_cancelled) == (True, False)


@virtual
async def test_proxy_that_answers_again_does_not_end_the_silence_of_a_stream() -> None:
    server = behind_proxy()
    [on_silence] = server.channel.on_silence.call_args.args
    watch = await server.started()
    await asyncio.sleep(REPORTED_AT + 1)
    on_silence(server.stream.machine, True)
    on_silence(server.stream.machine, False)
    assert watch.sink.take() == ["interrupted"]


@virtual
async def test_stream_of_a_silent_connection_is_left_to_the_pings() -> None:
    server = behind_proxy()
    [on_silence] = server.channel.on_silence.call_args.args
    await server.started()
    on_silence(server.stream.machine, True)
    await asyncio.sleep(600)
    assert (kinds(server.stream), len(server.channel.streams)) == (["create"], 1)


@virtual
async def test_closing_the_client_during_a_replacement_leaves_no_stream() -> None:
    server = behind_proxy()
    await server.started()
    await asyncio.sleep(REPORTED_AT + 1)
    await server.hub.close()
    assert [stream.is_cancelled for stream in server.channel.streams] == [True, True]


@virtual
async def test_replacement_that_no_watch_needs_any_more_is_cancelled() -> None:
    server = behind_proxy()
    watch = await server.started()
    await asyncio.sleep(REPORTED_AT + 1)
    watch.close()
    await server.respond(server.creates[0].watch_id, created=True)
    await asyncio.sleep(3)
    assert [stream.is_cancelled for stream in server.channel.streams] == [True, True]


@virtual
async def test_grpc_proxy_is_probed_without_a_progress_request() -> None:
    server = behind_proxy()
    await server.add()
    # The proxy assigns its own ID. The hub then reopens the stream, and creates the watch again.
    await server.respond(0, created=True)
    await asyncio.sleep(1)
    await server.respond(0, created=True)
    await asyncio.sleep(SILENT_SECONDS)
    assert kinds(server.stream)[:2] == ["create", "create"]
    assert "progress" not in kinds(server.stream)


@virtual
async def test_probes_replay_no_history_and_have_ids_of_their_own() -> None:
    server = behind_proxy()
    await server.started()
    await asyncio.sleep(REPORTED_AT - 1)
    creates = server.creates
    await asyncio.sleep(2)
    creates += server.creates
    assert [create.start_revision for create in creates] == [0, 0, 0]
    assert len({create.watch_id for create in creates}) == 3


@virtual
async def test_probe_has_the_keys_of_the_watch_that_has_waited_longest_for_its_creation() -> None:
    server = behind_proxy()
    await server.started(b"quick")
    await server.add(b"slow")
    await server.add(b"behind the slow one")
    await asyncio.sleep(REPORTED_AT + 1)
    assert [create.key for create in server.creates] == [b"slow"]


@virtual
async def test_stream_that_has_recovered_reports_the_silence_of_its_own_connection_only() -> None:
    server = behind_proxy()
    [on_silence] = server.channel.on_silence.call_args.args
    watch = await server.started()
    old = server.stream
    await asyncio.sleep(REPORTED_AT + 1)
    await old.respond(PROGRESS)
    assert watch.sink.take() == ["interrupted", "resumed"]
    on_silence(SimpleNamespace(silent_seconds=5.0), True)
    assert watch.sink.take() == []
    on_silence(old.machine, True)
    assert watch.sink.take() == ["interrupted"]


@pytest.mark.parametrize("end", ["breaks", "is not needed"])
@virtual
async def test_replacement_that_has_ended_is_not_used_again(end: str) -> None:
    server = behind_proxy()
    watch = await server.started()
    await asyncio.sleep(REPORTED_AT + 1)
    if end == "is not needed":
        watch.close()
    await server.respond(server.creates[0].watch_id, created=True)
    await asyncio.sleep(3)
    if end == "breaks":
        await server.stream.fail()
    else:
        await server.add()
    await asyncio.sleep(3)
    assert [stream.is_cancelled for stream in server.channel.streams] == [True, True, False]
    assert [create.key for create in server.creates] == [b"k"]
    assert server.channel.stream_failed.call_count == (2 if end == "breaks" else 1)


@virtual
async def test_new_stream_that_the_server_ends_is_followed_by_another_that_can_take_over() -> None:
    server = behind_proxy()
    await server.started()
    await asyncio.sleep(REPORTED_AT + 1)
    await server.stream.respond(None)
    await asyncio.sleep(2)
    await server.respond(server.creates[0].watch_id, created=True)
    await asyncio.sleep(3)
    assert [stream.is_cancelled for stream in server.channel.streams] == [True, True, False]
    assert all(call.kwargs["resumes"] for call in server.channel.stream.call_args_list)
