"""A member that knows a leader but cannot keep up with it turns its clients away."""

from __future__ import annotations

import pytest

from kvserver import errors, limits
from kvserver.api import lease
from kvserver.node.core.staleness import StalenessDetector
from kvserver.proto import rpc_pb2 as pb
from kvserver.raft import Message, MessageType
from kvserver.wire.server import StreamMethod
from tests.kvserver.api.fakes import FakeHead, FakeStream
from tests.kvserver.node.cluster import Cluster, running
from tests.kvserver.node.shell import Shell, Ticket, failed

pytestmark = pytest.mark.slow

ELECTION_TICKS = 10


def count_stream_endings(member: Shell) -> list[None]:
    endings: list[None] = []
    member.service.on_leaderless(lambda: endings.append(None))
    return endings


def delay_appends(member: Shell, monkeypatch: pytest.MonkeyPatch) -> list[Message]:
    """Collect the appends that are sent to a member, and deliver everything else."""
    delayed: list[Message] = []
    step = member.engine.step

    def receive(messages: list[Message]) -> None:
        delayed.extend(message for message in messages if message.type is MessageType.APPEND and message.entries)
        step([message for message in messages if message.type is not MessageType.APPEND])

    monkeypatch.setattr(member.engine, "step", receive)
    return delayed


def write_on_every_tick(cluster: Cluster, leader: Shell, ticks: int) -> None:
    for _ in range(ticks):
        leader.put(b"k")
        cluster.tick()


def test_member_that_cannot_reach_its_peers_is_stale_even_if_nothing_is_written(
    caplog: pytest.LogCaptureFixture,
) -> None:
    cluster, leader = running()
    member, other = cluster.followers()
    endings = count_stream_endings(member)
    cluster.cut = {(member.member_id, leader.member_id), (member.member_id, other.member_id)}
    cluster.tick(ELECTION_TICKS + 5)
    assert not endings
    cluster.tick(ELECTION_TICKS)
    assert member.raft.leader_id == leader.member_id
    assert endings
    assert member.service.is_leaderless
    assert member.service.healthy(False, frozenset()) == (False, "STALE: its messages do not reach the leader")
    assert member.service.healthy(True, frozenset()) == (True, "")
    status = Ticket(member)
    member.service.status(pb.StatusRequest(), status)
    assert isinstance(status.result, bytes)
    assert pb.StatusResponse.FromString(status.result).errors == [
        "this member is stale: its messages do not reach the leader"
    ]
    assert not other.service.is_leaderless
    cluster.heal()
    cluster.tick(ELECTION_TICKS + 3)
    assert member.service.healthy(False, frozenset()) == (True, "")
    assert not member.service.is_leaderless
    assert caplog.text.count("cannot keep up") == 1


def test_requests_fail_as_soon_as_their_member_is_stale() -> None:
    cluster, leader = running()
    member = cluster.followers()[0]
    cluster.cut = {(member.member_id, leader.member_id)}
    write = member.put(b"k")
    read = Ticket(member)
    member.service.confirm_read(read)
    cluster.until(lambda: member.service.is_leaderless)
    assert failed(write, errors.TimeoutConnectionLostError)
    assert failed(read, errors.NoLeaderError)


def test_member_that_gets_only_heartbeats_is_stale_once_it_misses_a_write(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, leader = running()
    member = cluster.followers()[0]
    delay_appends(member, monkeypatch)
    cluster.tick(5 * ELECTION_TICKS)
    assert not member.service.is_leaderless
    leader.put(b"switch", b"off")
    cluster.tick(limits.STUCK_ELECTION_TIMEOUTS * ELECTION_TICKS + 4)
    assert member.engine.staleness.reason == "it is behind the leader and applies nothing"
    monkeypatch.undo()
    cluster.until(lambda: not member.service.is_leaderless)
    assert member.value(b"switch") == b"off"


def test_follower_with_a_full_disk_is_stale_within_two_election_timeouts() -> None:
    cluster, leader = running()
    member = cluster.followers()[0]
    member.fs.capacity_bytes = member.fs.foreign_bytes = 1 << 30
    leader.put(b"large", cluster.rng.randbytes(1 << 20))
    cluster.until(lambda: member.engine.is_log_blocked)
    cluster.tick(2 * ELECTION_TICKS)
    assert member.engine.staleness.reason == "its disk is full"
    member.fs.foreign_bytes = 0
    cluster.until(lambda: not member.service.is_leaderless)
    cluster.check_equal()


def test_member_that_keeps_a_constant_distance_is_not_stale(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, leader = running()
    member = cluster.followers()[0]
    endings = count_stream_endings(member)
    step = member.engine.step
    delayed = delay_appends(member, monkeypatch)
    write_on_every_tick(cluster, leader, 2 * ELECTION_TICKS)
    for _ in range(2 * limits.LAGGING_ELECTION_TIMEOUTS * ELECTION_TICKS):
        step([delayed.pop(0)])
        write_on_every_tick(cluster, leader, 1)
    assert member.machine.applied_index < leader.machine.applied_index - ELECTION_TICKS
    assert not endings


def test_member_that_falls_ever_further_behind_is_stale_without_flapping(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    cluster, leader = running()
    member = cluster.followers()[0]
    step = member.engine.step
    delayed = delay_appends(member, monkeypatch)
    for _ in range(80):
        write_on_every_tick(cluster, leader, 5)
        step([delayed.pop(0)])
    assert member.engine.staleness.reason == "it is far behind the leader"
    assert caplog.text.count("cannot keep up") == 1


def test_leadership_changes_make_no_member_stale() -> None:
    cluster, leader = running()
    endings = [count_stream_endings(member) for member in cluster.members.values()]
    for _ in range(3):
        write_on_every_tick(cluster, leader, 2 * ELECTION_TICKS)
        cluster.crash(leader.member_id)
        leader = cluster.elect()
    assert endings == [[], [], []]


@pytest.mark.parametrize("phase", range(ELECTION_TICKS))
def test_leader_that_hears_nobody_makes_no_follower_stale(phase: int) -> None:
    cluster, leader = running()
    followers = cluster.followers()
    endings = [count_stream_endings(member) for member in followers]
    cluster.tick(phase)
    cluster.cut = {(member.member_id, leader.member_id) for member in followers}
    cluster.until(lambda: any(member.raft.is_leader for member in followers))
    assert [member.engine.staleness.reason for member in followers] == ["", ""]
    assert endings == [[], []]


def test_leader_whose_main_connections_stall_is_replaced_although_it_confirms_reads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster, leader = running()
    followers = cluster.followers()

    def stall_main_connection(member: Shell) -> None:
        step = member.engine.step

        def receive(messages: list[Message]) -> None:
            step([message for message in messages if message.from_id != leader.member_id or message.force])

        monkeypatch.setattr(member.engine, "step", receive)

    for member in followers:
        stall_main_connection(member)
    for _ in range(6 * ELECTION_TICKS):
        leader.service.confirm_read(Ticket(leader))
        cluster.tick()
    assert any(member.raft.is_leader for member in followers)


def send_renewal(member: Shell, lease_id: int, *flags: bytes) -> FakeStream:
    """Open a keepalive stream that requires a leader, as the library does, and send one renewal."""
    method = lease.methods(member.service)[lease.PREFIX + b"LeaseKeepAlive"]
    assert isinstance(method, StreamMethod)
    stream = FakeStream(FakeHead(dict.fromkeys((b"hasleader", *flags), b"true")))
    stream.start(method.factory).on_message(pb.LeaseKeepAliveRequest(ID=lease_id).SerializeToString())
    return stream


def test_isolated_member_ends_a_stream_early_only_if_its_client_resumes_it() -> None:
    cluster, _ = running()
    member = cluster.followers()[0]
    plain = send_renewal(member, 7)
    resumable = send_renewal(member, 7, b"kvserver-resumes")
    cluster.tick()
    cluster.isolate(member.member_id)
    cluster.tick(3 * ELECTION_TICKS)
    assert resumable.ending == (14, "etcdserver: no leader")
    assert plain.ending is None
    cluster.tick(2 * ELECTION_TICKS)
    assert plain.ending == resumable.ending


@pytest.mark.parametrize("hears_leader", [True, False])
def test_stale_member_forwards_renewals_until_it_cannot_reach_the_leader(
    monkeypatch: pytest.MonkeyPatch, hears_leader: bool
) -> None:
    cluster, leader = running()
    member = cluster.followers()[0]
    cluster.see_through(leader.propose(pb.LeaseGrantRequest(ID=7, TTL=600)))
    earlier = send_renewal(member, 7)
    delay_appends(member, monkeypatch)
    leader.put(b"k")
    cluster.until(lambda: member.service.is_leaderless)
    later = send_renewal(member, 7)
    cluster.tick(ELECTION_TICKS)
    assert [earlier.ending, later.ending] == [None, None]
    assert leader.engine.leases_renewed == 2
    if hears_leader:
        cluster.cut = {(member.member_id, leader.member_id)}
    else:
        cluster.isolate(member.member_id)
    cluster.tick(3 * ELECTION_TICKS)
    assert {stream.ending for stream in (earlier, later, send_renewal(member, 7))} == {(14, "etcdserver: no leader")}


@pytest.mark.parametrize(
    ("size", "entries_per_tick", "is_stale"), [(1, 1, False), (1, 0, False), (3, 1, False), (3, 0, True)]
)
def test_leader_with_a_backlog_is_stale_only_if_it_is_stuck_and_has_peers(
    size: int, entries_per_tick: int, is_stale: bool
) -> None:
    cluster, leader = running(size)
    ticks = 2 * limits.LAGGING_ELECTION_TIMEOUTS * ELECTION_TICKS
    cluster.see_through(*(leader.put(b"k") for _ in range(ticks)))
    detector = StalenessDetector(leader.raft, ELECTION_TICKS)
    for tick in range(ticks):
        detector.tick(tick * entries_per_tick, is_disk_full=False, is_alone=leader.engine.is_alone)
        if detector.reason:
            break
    assert bool(detector.reason) is is_stale
