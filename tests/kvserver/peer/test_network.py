"""Members over real sockets of one process: what one says the other gets, and whoever misbehaves harms nobody else."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from unittest.mock import Mock, patch

import pytest
from tornado.iostream import IOStream

from kvserver import limits
from kvserver.config.flag_parsing import address_of
from kvserver.errors import KvError, LeaseNotFoundError, TimeoutConnectionLostError
from kvserver.node.core import leader_calls
from kvserver.node.core.transport import NotSentError
from kvserver.peer import network, port
from kvserver.peer.connection import PeerConnection
from kvserver.peer.dial import http_get, take_socket, upgrade
from kvserver.peer.identity import MESSAGES_PATH, Identity, RefusedError
from kvserver.raft import Message, MessageType
from tests.kvserver.peer.members import CLUSTER, Member, append, cluster, connected, is_up, url_of
from tests.support.processes import free_port
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.usefixtures("transport")]


async def test_peer_messages_arrive_in_order_and_intact() -> None:
    async with cluster(3) as (one, two, three):
        large = b"x" * 3_000_000
        sent = [append(one, two, 1, b"a", b"b"), append(one, three, 1, b"a", b"b"), append(one, two, 3, large, b"")]
        one.network.send(sent)
        one.network.send([append(one, two, 5, b"c")])
        await eventually(lambda: len(two.messages) == 3 and len(three.messages) == 1)
        assert two.messages == [sent[0], sent[2], append(one, two, 5, b"c")]
        assert three.messages == [sent[1]]
        assert not one.lost


async def test_renewals_and_read_rounds_overtake_entries_that_the_peer_has_not_read() -> None:
    async with cluster() as (one, two):
        await eventually(lambda: one.network._outgoing[2]._urgent is not None and len(two.network._incoming) == 2)
        asyncio.get_running_loop().remove_reader(two.network._incoming[1, False]._connection._sock.fileno())
        periodic = Message(MessageType.HEARTBEAT, 2, 1, 1)
        read_round = Message(MessageType.HEARTBEAT, 2, 1, 1, force=True, context=b"round")
        one.network.send([append(one, two, 1, bytes(1_000_000)), periodic, read_round])
        one.network.call(2, leader_calls.PROPOSE, b"write", lambda result: None)
        one.network.call(2, leader_calls.LEASE_KEEP_ALIVE_BATCH, b"renewal", lambda result: None)
        await eventually(lambda: two.messages and two.questions)
        assert two.messages == [read_round]
        assert [payload for _, _, payload, _ in two.questions] == [b"renewal"]


async def test_peer_without_an_urgent_path_gets_everything_on_the_main_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(port, "URGENT_PATH", "/unknown")
    async with cluster() as (one, two):
        one.network.send([Message(MessageType.READ_INDEX, 2, 1)])
        one.network.call(2, leader_calls.LEASE_KEEP_ALIVE_BATCH, b"renewal", lambda result: None)
        await eventually(lambda: two.messages and two.questions)
        assert list(two.network._incoming) == [(1, False)]


async def test_both_ends_of_peer_connections_have_tcp_nodelay(monkeypatch: pytest.MonkeyPatch) -> None:
    has_nodelay = []
    initialize = PeerConnection.__init__

    def record(self, sock, *callbacks) -> None:
        initialize(self, sock, *callbacks)
        has_nodelay.append(bool(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)))

    monkeypatch.setattr(PeerConnection, "__init__", record)
    async with cluster():
        await eventually(lambda: len(has_nodelay) >= 4)
    assert all(has_nodelay)


async def test_unreachable_member_is_reported_and_reconnected() -> None:
    async with cluster() as (one, two):
        await two.network.stop()
        await eventually(lambda: not is_up(one, two))
        one.network.send([append(one, two, 1, b"lost")])
        assert not one.lost, "not within the call"
        await eventually(lambda: one.lost == [2] and one.ended)
        again = Member(2, url=two.url)
        again.start(one)
        try:
            await connected(one, again)
            one.network.send([append(one, again, 2, b"found")])
            await eventually(lambda: again.messages)
            assert again.messages[0].entries[0].data == b"found"
        finally:
            await again.network.stop()


async def test_peer_connection_survives_an_update_to_a_wrong_url_and_a_restart_of_that_peer() -> None:
    nowhere = url_of(free_port())
    async with cluster() as (one, two):
        one.network.set_peers({2: (nowhere,)})
        one.network.send([append(one, two, 1, b"still here")])
        await eventually(lambda: two.messages)
        await two.network.stop()
        await eventually(lambda: not is_up(one, two))
        again = Member(2, url=two.url)
        again.start(one)
        try:
            await connected(one, again)
            # This update corrects the peer's URL.
            one.network.set_peers({2: (again.url,)})
            one.network.send([append(one, again, 2, b"found")])
            await eventually(lambda: again.messages)
        finally:
            await again.network.stop()


async def test_peer_connection_moves_to_a_new_url_once_it_is_reachable(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    async with cluster() as (one, two):
        port = free_port()
        url = url_of(port)
        one.network.set_peers({2: (url,)})
        await eventually(lambda: f"is not reachable at {url} yet" in caplog.text)
        assert is_up(one, two)
        forwarding: set[asyncio.StreamWriter] = set()
        forward = await asyncio.start_server(forwarding_to(two.url, forwarding), "127.0.0.1", port)
        async with forward:
            await eventually(lambda: f"is connected at {url}" in caplog.text)
            one.network.send([append(one, two, 1, b"at the new place")])
            await eventually(lambda: two.messages)
            assert not one.ended, "the member's process did not end"
            await eventually(lambda: one.network._outgoing[2]._urgent is not None)
            await one.network.stop()
            await eventually(lambda: not forwarding)


async def test_peer_that_was_down_during_the_update_is_moved_to_its_new_url(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    async with cluster() as (one, two):
        await two.network.stop()
        await eventually(lambda: not is_up(one, two))
        port = free_port()
        one.network.set_peers({2: (url_of(port),)})
        again = Member(2, url=two.url)
        again.start(one)
        try:
            await connected(one, again)
            forwarding: set[asyncio.StreamWriter] = set()
            async with await asyncio.start_server(forwarding_to(again.url, forwarding), "127.0.0.1", port):
                await eventually(lambda: f"is connected at {url_of(port)}" in caplog.text)
                await eventually(lambda: one.network._outgoing[2]._urgent is not None)
                await one.network.stop()
                await eventually(lambda: not forwarding)
        finally:
            await again.network.stop()


def forwarding_to(
    url: str, callers: set[asyncio.StreamWriter]
) -> Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]:
    """Return the handler of a server that passes each connection on, and keeps the open ones in ``callers``."""
    port = int(url.rpartition(":")[2])

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()
        writer.close()

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        callers.add(writer)
        there, back = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(copy(reader, back), copy(there, writer), return_exceptions=True)
        writer.close()
        back.close()
        callers.remove(writer)

    return handle


async def test_message_to_an_unknown_member_is_reported_as_lost() -> None:
    async with cluster() as (one, _):
        one.network.send([Message(MessageType.HEARTBEAT, 99, 1, 1)])
        await eventually(lambda: one.lost == [99])


async def test_peer_calls_return_responses_and_typed_errors() -> None:
    async with cluster() as (one, two):
        answers: list[bytes | KvError] = []
        one.network.call(2, 1, b"hello", answers.append)
        await eventually(lambda: answers)
        one.network.call(2, 7, b"?", answers.append)
        await eventually(lambda: len(two.questions) == 2)
        member_id, kind, payload, done = two.questions[1]
        assert (member_id, kind, payload) == (1, 7, b"?")
        done(LeaseNotFoundError())
        await eventually(lambda: len(answers) == 2)
        assert answers[0] == b"HELLO"
        assert isinstance(answers[1], LeaseNotFoundError)


async def test_peer_call_fails_when_the_connection_is_lost_or_absent() -> None:
    async with cluster() as (one, two):
        answers: list[bytes | KvError] = []
        one.network.call(2, 7, b"?", answers.append)
        await eventually(lambda: two.questions)
        await two.network.stop()
        await eventually(lambda: answers)
        assert isinstance(answers[0], TimeoutConnectionLostError)
        two.questions[0][3](b"too late")
        await eventually(lambda: not is_up(one, two))
        one.network.call(2, 7, b"?", answers.append)
        one.network.call(99, 7, b"?", answers.append)
        assert [type(answer) for answer in answers[1:]] == [NotSentError, NotSentError]


async def test_a_member_of_another_cluster_is_refused_with_the_reason(caplog: pytest.LogCaptureFixture) -> None:
    one, stranger = Member(1), Member(2, cluster_id=0xBAD)
    try:
        one.start(stranger)
        stranger.start(one)
        reason = "cluster ID mismatch: member 2 belongs to cluster bad, this member to c0ffee"
        await eventually(lambda: reason in caplog.text and "member 1 rejected this member" in caplog.text)
        assert not is_up(stranger, one)
        assert not is_up(one, stranger)
    finally:
        await one.network.stop()
        await stranger.network.stop()


@pytest.mark.parametrize(
    ("identity", "to_id", "status", "reason"),
    [
        (Identity(CLUSTER, 3, ()), 2, 412, "this is member 1, not 2"),
        (Identity(CLUSTER, 1, ()), 1, 412, "two members run with the ID 1"),
        (Identity(CLUSTER, 9, ()), 1, 410, "member 9 was removed"),
        (Identity(CLUSTER, 0, ()), 1, 400, "X-Server-From: 0 is not a 64-bit ID"),
        (Identity(CLUSTER, 3, ("ftp://x",)), 1, 400, "X-PeerURLs: expected http"),
    ],
)
async def test_peer_with_a_mismatched_identity_is_refused(
    identity: Identity, to_id: int, status: int, reason: str
) -> None:
    one = Member(1)
    one.removed = {9}
    one.start()
    try:
        with pytest.raises(RefusedError, match=reason) as caught:
            await upgrade(one.url, MESSAGES_PATH, identity.headers(to_id), one.credentials)
        assert caught.value.status == status
    finally:
        await one.network.stop()


async def test_rejected_peer_is_logged_with_its_ipv4_address_on_a_dual_stack_listener(
    caplog: pytest.LogCaptureFixture,
) -> None:
    one = Member(1, url=url_of(0, "0.0.0.0"))
    one.start()
    try:
        with pytest.raises(RefusedError):
            url = url_of(int(one.url.rpartition(":")[2]))
            await upgrade(url, MESSAGES_PATH, Identity(CLUSTER, 3, ()).headers(2), one.credentials)
        assert "rejected the member at 127.0.0.1: " in caplog.text
    finally:
        await one.network.stop()


async def test_removed_member_is_notified_of_its_removal_when_it_reconnects() -> None:
    async with cluster() as (one, two):
        one.removed.add(2)
        one.network.set_peers({})
        await eventually(lambda: not is_up(two, one) or two.was_removed)
        await two.network.stop()
        again = Member(2, url=two.url)
        again.start(one)
        try:
            await eventually(lambda: again.was_removed)
        finally:
            await again.network.stop()


async def test_peer_missing_from_the_member_list_is_reachable_at_the_url_that_it_advertised() -> None:
    old, new = Member(1), Member(2)
    try:
        old.start()
        new.start(old)
        await eventually(lambda: is_up(old, new))
        # An update of the member list that does not mention the new member must not make it unreachable.
        old.network.set_peers({})
        old.network.send([append(old, new, 1, b"welcome")])
        await eventually(lambda: new.messages)
    finally:
        await old.network.stop()
        await new.network.stop()


async def test_garbage_from_a_peer_closes_only_that_peers_connection() -> None:
    async with cluster() as (one, two):
        stream, _ = await upgrade(one.url, MESSAGES_PATH, Identity(CLUSTER, 3, ()).headers(1), one.credentials)
        sock = take_socket(stream)
        loop = asyncio.get_running_loop()
        await loop.sock_sendall(sock, b"\xff" * 1000)
        assert await loop.sock_recv(sock, 1) == b""
        sock.close()
        two.network.send([append(two, one, 1, b"fine")])
        await eventually(lambda: one.messages)


async def test_peer_that_does_not_read_fills_only_its_own_send_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PEER_QUEUED_BYTES_MAX", 1_000_000)
    one, two = Member(1), Member(2)
    with socket.create_server(("127.0.0.1", 0)) as deaf:
        deaf.setblocking(False)
        loop = asyncio.get_running_loop()
        three = Member(3)
        await three.network.stop()
        three.url = f"http://127.0.0.1:{deaf.getsockname()[1]}"
        try:
            one.start(two, three)
            two.start(one)
            sock, _ = await loop.sock_accept(deaf)
            await loop.sock_recv(sock, 65536)
            await loop.sock_sendall(sock, b"HTTP/1.1 101 Switching Protocols\r\n\r\n")
            await eventually(lambda: is_up(one, three) and is_up(one, two))
            sent = 0
            while not one.lost:
                one.network.send([append(one, three, 1, b"x" * 500_000)])
                sent += 1
                assert sent < 1000
                await asyncio.sleep(0)
            assert set(one.lost) == {3}
            one.network.send([append(one, two, 1, b"fine")])
            await eventually(lambda: two.messages)
            sock.close()
        finally:
            await one.network.stop()
            await two.network.stop()


async def test_peer_connection_that_does_not_answer_pings_is_redialled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PEER_PING_SECONDS", 0.01)
    one = Member(1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.setblocking(False)
        loop = asyncio.get_running_loop()
        two = Member(2)
        await two.network.stop()
        two.url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        one.start(two)
        socks = []
        dials = 0
        try:
            async with asyncio.timeout(60):
                while dials < 2:
                    sock, _ = await loop.sock_accept(silent)
                    socks.append(sock)
                    # Count only the dials of the main message connection, and ignore those of the connection for urgent
                    # messages.
                    if MESSAGES_PATH.encode() in await loop.sock_recv(sock, 65536):
                        dials += 1
                        await loop.sock_sendall(sock, b"HTTP/1.1 101 Switching Protocols\r\n\r\n")
        finally:
            for sock in socks:
                sock.close()
            await one.network.stop()


async def test_peer_port_serves_the_standard_http_endpoints() -> None:
    async with cluster() as (one, _):
        members = await http_get(one.url, "/members", {}, one.credentials)
        assert (members.status, members.body) == (200, b'[{"id":1}]')
        assert members.headers["X-Etcd-Cluster-ID"] == "c0ffee"
        version = await http_get(one.url, "/version", {}, one.credentials)
        assert b'"etcdserver":"3.7.4"' in version.body
        health = await http_get(one.url, "/health", {}, one.credentials)
        assert (health.status, health.body) == (200, b'{"health":"true","reason":""}')
        one.lost.append(7)
        health = await http_get(one.url, "/health", {}, one.credentials)
        assert (health.status, health.body) == (503, b'{"health":"false","reason":"lonely"}')
        assert (await http_get(one.url, "/else", {}, one.credentials)).status == 404
        etcd = await http_get(one.url, "/raft/stream/message/1", {}, one.credentials)
        assert (etcd.status, b"cannot mix kvserver and etcd" in etcd.body) == (426, True)


async def test_peer_network_metrics_report_round_trip_times_and_bytes(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(limits, "PEER_PING_SECONDS", 0.01)
    monkeypatch.setattr(limits, "PEER_PINGS_LOST_MAX", 6000)
    async with cluster() as (one, two):

        def measured() -> int:
            histograms = one.network.samples()["etcd_network_peer_round_trip_time_seconds"]
            assert isinstance(histograms, dict)
            return sum(histograms[("2",)].counts)

        await eventually(lambda: measured() > 3)
        sent = one.network.samples()["etcd_network_peer_sent_bytes_total"]
        received = two.network.samples()["etcd_network_peer_received_bytes_total"]
        assert isinstance(sent, dict)
        assert isinstance(received, dict)
        assert sent[("2",)] >= received[("1",)] > 0
    assert "member 2 is connected" in caplog.text


async def test_commit_index_update_is_piggybacked_on_the_next_append_or_sent_after_a_delay() -> None:
    async with cluster() as (one, two):
        news = Message(MessageType.APPEND, 2, 1, 1, 5, 1, commit=5)
        one.network.send_soon([news])
        await eventually(lambda: two.messages)
        assert two.messages == [news]
        one.network.send_soon([news])
        one.network.send([append(one, two, 6, b"more")])
        # Wait until the delayed commit index update would have been sent, had the append not replaced it.
        await asyncio.sleep(2 * limits.PEER_COMMIT_NOTIFY_SECONDS)
        one.network.send([Message(MessageType.HEARTBEAT, 2, 1, 1)])
        await eventually(lambda: two.messages[-1].type is MessageType.HEARTBEAT)
        assert [message.type for message in two.messages[1:]] == [MessageType.APPEND, MessageType.HEARTBEAT]
        assert two.messages[1].entries


async def test_delayed_commit_index_update_is_not_sent_early_by_the_timer_of_a_previous_update() -> None:
    async with cluster() as (one, two):
        news = Message(MessageType.APPEND, 2, 1, 1, 5, 1, commit=5)
        loop = asyncio.get_running_loop()
        stopped_clock = Mock(wraps=loop, time=Mock(return_value=loop.time()))
        with patch.object(one.network, "_loop", stopped_clock):
            one.network.send_soon([news])
            # Simulate the timer of an earlier commit index update, which was already sent together with entries.
            one.network._send_commit_updates()
        one.network.send([Message(MessageType.HEARTBEAT, 2, 1, 1)])
        await eventually(lambda: len(two.messages) == 2)
        assert [message.type for message in two.messages] == [MessageType.HEARTBEAT, MessageType.APPEND]


async def test_hanging_connection_attempt_to_a_peer_is_retried_as_soon_as_that_peer_dials_in(monkeypatch) -> None:
    monkeypatch.setattr(limits, "PEER_DIAL_SECONDS", 3600)
    one, port = Member(1), free_port()
    with socket.create_server(("127.0.0.1", port)) as proxy:
        proxy.setblocking(False)
        one.start()
        one.network.set_peers({2: (url_of(port),)})
        held, _ = await asyncio.get_running_loop().sock_accept(proxy)
    two = Member(2, url=url_of(port))
    try:
        two.start(one)
        await connected(one, two)
    finally:
        held.close()
        await one.network.stop()
        await two.network.stop()


@pytest.mark.parametrize("mishap", ["closed after connecting", "closed after the upgrade", "a defect"])
async def test_peer_network_redials_after_any_dial_failure(mishap: str, monkeypatch, caplog) -> None:
    module, name = (IOStream, "connect") if mishap == "closed after connecting" else (network, "upgrade")
    original = getattr(module, name)

    async def once(*arguments, **options):
        monkeypatch.setattr(module, name, original)
        result = await original(*arguments, **options)
        stream = result if module is IOStream else result.stream
        # Tornado closes the stream like this if the peer disconnects before the awaiting caller resumes.
        stream.close()
        if mishap == "a defect":
            raise KeyError(mishap)
        return result

    monkeypatch.setattr(module, name, once)
    async with cluster() as (one, two):
        assert getattr(module, name) is original
        await connected(one, two)
    assert any(record.exc_info for record in caplog.records) == (mishap == "a defect")


async def test_only_the_receipt_of_a_forwarded_write_is_delayed(monkeypatch: pytest.MonkeyPatch) -> None:
    results = []
    pending = []
    async with cluster() as (one, two):
        monkeypatch.setattr(two, "answer", lambda member_id, kind, payload, done: pending.append(done))
        # The second round checks that the receipt of the first round is not sent again.
        for _ in range(2):
            results.clear()
            pending.clear()
            for kind in (leader_calls.PROPOSE, leader_calls.PROPOSE, leader_calls.MEMBER_CHANGE):
                one.network.call(2, kind, b"", results.append)
            await eventually(lambda: len(pending) == 3)
            accept, reject, answer = pending
            accept(b"receipt")
            reject(LeaseNotFoundError())
            answer(b"members")
            await eventually(lambda: len(results) == 3)
            assert isinstance(results[0], LeaseNotFoundError)
            assert results[1:] == [b"members", b"receipt"]


async def test_silent_connections_count_towards_the_limit_of_the_peer_port(monkeypatch, caplog) -> None:
    monkeypatch.setattr(limits, "PEER_CONNECTIONS_MAX", 3)
    async with cluster(1) as (member,):
        with ExitStack() as stack:
            for _ in range(6):
                stack.enter_context(socket.create_connection(("127.0.0.1", address_of(member.url).port)))
            await eventually(lambda: "limit of 3 open connections" in caplog.text)
