"""A request can fail its own call, but never stop the member. A shell raises the exception that has stopped it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from unittest.mock import Mock, patch

import pytest
from google.protobuf.message import Message

from kvserver import errors
from kvserver.api import build_methods
from kvserver.auth.tokens import digest_of
from kvserver.mvcc import Store
from kvserver.mvcc.requests import ChargePart
from kvserver.proto import election_pb2, health_pb2, lock_pb2
from kvserver.proto import rpc_pb2 as pb
from kvserver.response_budget import Charge
from kvserver.wire.server import StreamMethod
from tests.kvserver.node.cluster import Cluster, running
from tests.kvserver.node.shell import Shell, Ticket, txn
from tests.kvserver.node.users import Client, do, get, guarded, put, told

pytestmark = pytest.mark.slow

BURST = 5000
INTERNAL = told(errors.InternalError)
WATCH = "/etcdserverpb.Watch/Watch"
KEEP_ALIVE = "/etcdserverpb.Lease/LeaseKeepAlive"
HEALTH = "/grpc.health.v1.Health/Watch"
MACHINE = "kvserver.node.core.state_machine.StateMachine"
PREFIX = pb.RangeRequest(key=b"a/", range_end=b"a0")


def stream_requests(key: bytes, lease: int = 0) -> dict[str, bytes]:
    """Return a request for each streaming RPC."""
    leader = election_pb2.LeaderKey(name=key, key=key, rev=1, lease=lease)
    requests = {
        WATCH: pb.WatchRequest(create_request=pb.WatchCreateRequest(key=key)),
        KEEP_ALIVE: pb.LeaseKeepAliveRequest(ID=lease),
        HEALTH: health_pb2.HealthCheckRequest(),
        "/etcdserverpb.KV/RangeStream": get(key),
        "/etcdserverpb.Maintenance/Snapshot": pb.SnapshotRequest(),
        "/v3lockpb.Lock/Lock": lock_pb2.LockRequest(name=key, lease=lease),
        "/v3lockpb.Lock/Unlock": lock_pb2.UnlockRequest(key=key),
        "/v3electionpb.Election/Campaign": election_pb2.CampaignRequest(name=key, lease=lease),
        "/v3electionpb.Election/Proclaim": election_pb2.ProclaimRequest(leader=leader),
        "/v3electionpb.Election/Resign": election_pb2.ResignRequest(leader=leader),
        "/v3electionpb.Election/Leader": election_pb2.LeaderRequest(name=key),
        "/v3electionpb.Election/Observe": election_pb2.LeaderRequest(name=key),
    }
    return {path: request.SerializeToString() for path, request in requests.items()}


PERMITTED = stream_requests(b"a/1", lease=1)
FORBIDDEN = stream_requests(b"b/1", lease=2)


def client_with_missed_login(cluster: Cluster, leader: Shell, follower: Shell) -> Client:
    """Log root in while a follower is cut off. Return a client whose token the follower does not know yet."""
    cluster.isolate(follower.member_id)
    login = Ticket(leader)
    leader.service.log_in("root", digest_of(b"token of new login"), leader.machine.auth.revision, login)
    cluster.see_through(login)
    cluster.heal()
    return Client(follower, "new login")


def test_bursts_cover_every_streaming_rpc() -> None:
    methods = build_methods(Shell().service)
    assert {path.decode() for path, method in methods.items() if isinstance(method, StreamMethod)} == set(PERMITTED)


@pytest.mark.parametrize("scenario", ["permitted", "first denied", "lagging follower"])
@pytest.mark.parametrize("path", PERMITTED)
@pytest.mark.asyncio
async def test_member_survives_a_burst_of_messages(path: str, scenario: str) -> None:
    cluster, leader = guarded()
    root = Client(leader, "root")
    for lease, key in enumerate((b"a/1", b"b/1"), 1):
        do(cluster, root, "Lease/LeaseGrant", pb.LeaseGrantRequest(ID=lease, TTL=600))
        do(cluster, root, "KV/Put", pb.PutRequest(key=key, lease=lease))
    follower = cluster.followers()[0]
    is_denied = scenario == "first denied"
    if scenario == "lagging follower":
        client = client_with_missed_login(cluster, leader, follower)
    else:
        client = Client(follower, "ann" if is_denied else "root")

    stream, call = client.open(path)
    for message in [(FORBIDDEN if is_denied else PERMITTED)[path], *[PERMITTED[path]] * (BURST - 1)]:
        if not stream.closed:
            call.on_message(message)
    cluster.until(lambda: stream.closed or len(stream.sent) == BURST)
    await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True)

    if path == WATCH:
        cancelled = [pb.WatchResponse.FromString(response).canceled for response in stream.sent]
        assert cancelled == [is_denied] + [False] * (BURST - 1)
    elif path == HEALTH:
        assert len(stream.sent) == BURST
    elif is_denied:
        assert stream.ending[1] == errors.PermissionDeniedError.message
    elif path == KEEP_ALIVE:
        assert [pb.LeaseKeepAliveResponse.FromString(response).TTL for response in stream.sent] == [600] * BURST
    else:
        assert "more than one request message" in stream.ending[1]
    stream.take()
    assert isinstance(do(cluster, client, "KV/Put", put(b"a/1")), bytes)
    assert len(stream.sent) == (BURST - is_denied if path == WATCH else 0)


def assert_bug_was_logged(caplog: pytest.LogCaptureFixture) -> None:
    assert [record.exc_info[0] for record in caplog.records if record.exc_info] == [ZeroDivisionError]
    caplog.clear()


@pytest.mark.parametrize(
    ("name", "message", "broken"),
    [
        ("KV/Range", PREFIX, f"{MACHINE}.range"),
        ("KV/Txn", txn(pb.RequestOp(request_range=PREFIX)), f"{MACHINE}.read_txn"),
        ("Cluster/MemberList", pb.MemberListRequest(linearizable=True), "kvserver.node.service.MemberListResponse"),
        ("Auth/UserList", pb.AuthUserListRequest(), "kvserver.node.service.NodeService.response_header"),
    ],
)
def test_bug_in_a_read_fails_only_that_call(name: str, message: Message, broken: str, caplog) -> None:
    cluster, leader = running()
    client = Client(leader)
    with patch(broken, side_effect=ZeroDivisionError):
        failing = client.call(name, message)
        same_batch = leader.read()
        cluster.settle()
    assert client.outcome(failing) == INTERNAL
    assert same_batch.result is None
    assert_bug_was_logged(caplog)
    assert isinstance(do(cluster, client, name, message), bytes)


@pytest.mark.parametrize(
    ("name", "message", "read"),
    [("KV/Range", PREFIX, "range_slices"), ("KV/Txn", txn(pb.RequestOp(request_range=PREFIX)), "read_txn_slices")],
)
@pytest.mark.parametrize("stage", ["estimate", "second attempt"])
def test_bug_in_a_read_that_lacked_memory_fails_only_that_call(
    name: str, message: Message, read: str, stage: str, caplog, monkeypatch
) -> None:
    cluster, leader = running()
    cluster.see_through(*(leader.put(b"a/%d" % number) for number in range(5)))

    def exceed_budget(charge: ChargePart) -> Iterator[None]:
        yield
        with patch.object(Charge, "try_grow", return_value=False):
            charge(1)

    monkeypatch.setattr(Store, "SLICE_KEYS", 2)
    monkeypatch.setattr(f"{MACHINE}.{read}", lambda _, request, charge=None: exceed_budget(charge) if charge else 1 / 0)
    monkeypatch.setattr(leader.service.responses, "limit_bytes", 1 << 30)
    monkeypatch.setattr(leader.service.responses, "_call_later", Mock())
    bound = Mock(return_value=None, side_effect=ZeroDivisionError if stage == "estimate" else None)
    monkeypatch.setattr("kvserver.node.large_responses.response_size_bound", bound)
    assert do(cluster, Client(leader), name, message) == INTERNAL
    assert leader.service.responses.used_bytes == 0
    assert_bug_was_logged(caplog)


@pytest.mark.parametrize("position", [0, 1])
def test_bug_in_a_held_message_ends_only_its_stream(position: int, caplog) -> None:
    cluster, leader = guarded()
    follower = cluster.followers()[0]
    client = client_with_missed_login(cluster, leader, follower)
    stream, call = client.open(WATCH)
    for _ in range(3):
        call.on_message(PERMITTED[WATCH])
    root = leader.service.users.identify({b"token": b"token of root"}, "")
    with patch.object(follower.service.users, "identify", side_effect=[root] * position + [ZeroDivisionError]):
        cluster.until(lambda: stream.closed)
    assert (len(stream.sent), stream.ending) == (position, INTERNAL)
    assert follower.machine.watchable.watcher_count == 0
    assert_bug_was_logged(caplog)
    assert isinstance(do(cluster, client, "KV/Range", PREFIX), bytes)


@pytest.mark.parametrize("broken", ["kvserver.mvcc.Store.put", "kvserver.mvcc.events.EventEncoder.batches"])
def test_bug_in_applying_an_entry_or_dispatching_its_events_stops_the_member(broken: str, caplog) -> None:
    with patch(broken, side_effect=ZeroDivisionError):
        shell = Shell()
        _, call = Client(shell).open(WATCH)
        call.on_message(PERMITTED[WATCH])
        with pytest.raises(ZeroDivisionError):
            shell.do(put(b"a/1"))
    caplog.clear()
