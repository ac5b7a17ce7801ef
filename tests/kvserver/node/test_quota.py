"""``--space-policy=auto``: compaction under pressure, the reserve, the self-clearing alarm, and unequal members."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable
from unittest.mock import Mock

import pytest
from google.protobuf.message import Message

from kvserver import errors, limits
from kvserver.mvcc.txn import Txn
from kvserver.node.core import log_records
from kvserver.node.core.membership import Member, addition, promotion, removal
from kvserver.node.core.quota.stall_detector import STALLED, StallDetector
from kvserver.proto import rpc_pb2 as pb
from kvserver.proto.space_pb2 import SpaceStatus
from tests.kvserver.node.cluster import Cluster, request, running
from tests.kvserver.node.quotas import (
    AUTO,
    MIB,
    QUIET_TICKS,
    QUOTA,
    SMALL_MEMORY,
    VALUE,
    accepts,
    alarms,
    delete_items,
    delete_op,
    fill,
    member,
    put_op,
    submit,
)
from tests.kvserver.node.shell import MEMBER, Shell, Ticket, put, txn
from tests.kvserver.node.users import DENIED, Client, do, guarded, told

pytestmark = pytest.mark.slow


# -- history ----------------------------------------------------------------------------------------------------------


def test_history_is_compacted_to_half_the_quota_once_it_passes_70_percent() -> None:
    shell = member()
    store = shell.machine.store
    while store.size_bytes < 0.69 * QUOTA:
        assert accepts(shell, put(b"k", VALUE))
    shell.ticks(3)
    assert store.compact_revision == -1
    while store.size_bytes < 0.71 * QUOTA:
        assert accepts(shell, put(b"k", VALUE))
    shell.ticks(3)
    assert 0.4 * QUOTA < store.size_bytes <= 0.5 * QUOTA
    assert shell.engine.space.compactions > 0


def test_burst_of_writes_above_the_quota_waits_for_compaction_and_succeeds() -> None:
    shell = member()
    tickets = [submit(shell, put(b"new%d" % n if n % 50 == 49 else b"k", bytes(10_000))) for n in range(200)]
    while not all(ticket.done for ticket in tickets):
        shell.ticks()
        assert shell.machine.store.size_bytes <= QUOTA
    assert all(isinstance(ticket.result, bytes) for ticket in tickets)
    assert alarms(shell) == []


def test_overwrites_keep_succeeding_near_the_quota_when_the_oldest_revisions_are_all_live_keys() -> None:
    shell = member()
    for number in range(1000):
        assert accepts(shell, put(b"live/%d" % number))
    for _ in range(50):
        assert accepts(shell, put(b"k", bytes(20_000)))


def test_status_reports_the_live_bytes_without_the_history() -> None:
    def live_bytes() -> int:
        ticket = Ticket(shell)
        shell.service.status(pb.StatusRequest(), ticket)
        return ticket.answer(SpaceStatus).live_bytes

    shell = member()
    # A client reads 0 as a server that does not report its live bytes.
    assert live_bytes() > 0
    for _ in range(3):
        assert accepts(shell, put(b"k", bytes(20_000)))
    assert live_bytes() == pytest.approx(20_000, rel=0.1)


def test_status_reports_the_stores_share_of_the_memory_if_that_is_below_the_quota() -> None:
    shell = member(quota_bytes=2 << 30, memory_bytes=1 << 30)
    ticket = Ticket(shell)
    shell.service.status(pb.StatusRequest(), ticket)
    assert ticket.answer(pb.StatusResponse).dbSizeQuota == 384 << 20


def test_writes_succeed_after_one_delete_whose_tombstones_fill_the_memory() -> None:
    shell = member(quota_bytes=1 << 30, memory_bytes=limits.MEMORY_BUDGET_BYTES_MIN)
    for start in range(0, 23_000, 1000):
        assert accepts(shell, txn(*(put_op(b"item/%05d" % n, b"") for n in range(start, start + 1000))))
    assert accepts(shell, delete_items())
    shell.ticks(settled=False)
    assert shell.engine.space.usage().total > 1
    assert accepts(shell, put(b"k"))
    shell.ticks(5)
    assert shell.engine.space.usage().total < 0.1


def test_with_auto_compaction_off_old_revisions_fill_the_quota_until_a_client_compacts() -> None:
    shell = member(compacts_under_pressure=False)
    for _ in range(150):
        assert accepts(shell, put(b"k", VALUE))
    assert fill(shell) < 50
    assert shell.machine.store.compact_revision == -1
    shell.do(pb.CompactionRequest(revision=shell.machine.store.revision))
    shell.ticks(QUIET_TICKS)
    assert accepts(shell, put(b"new", VALUE))
    assert alarms(shell) == []


def overdue_write(shell: Shell) -> Ticket:
    """Write until a write has to wait for a compaction that a pin holds up, and let that write time out."""
    while True:
        ticket = submit(shell, put(b"k", bytes(10_000)))
        for _ in range(100):
            shell.turn(), shell.written(), shell.work()
        if not ticket.done:
            break
    for _ in range(shell.engine.settings.request_timeout_ticks):
        shell.ticks(settled=False)
    return ticket


def test_write_waiting_for_compaction_is_told_that_the_store_is_busy_or_stopped() -> None:
    shell = member()
    # Pin the first revision, as a long read does, so that compaction cannot free any space.
    shell.machine.store.pin(1)
    assert type(overdue_write(shell).result) is errors.TooManyRequestsError
    assert (alarms(shell), shell.engine.space.rejections, shell.engine.space.problems()) == ([], 0, [])
    ticket = submit(shell, put(b"k", bytes(10_000)))
    shell.engine.stop()
    assert type(ticket.result) is errors.StoppedError


def test_stalled_compaction_is_reported_until_it_continues(caplog: pytest.LogCaptureFixture) -> None:
    shell = member()
    space = shell.engine.space
    pin = shell.machine.store.pin(1)
    overdue_write(shell)
    stalled_at = shell.machine.now + limits.SPACE_STALL_SECONDS
    while shell.machine.now < stalled_at:
        assert (space.rejections, space.problems()) == (0, [])
        overdue_write(shell)
    assert type(overdue_write(shell).result) is errors.TooManyRequestsError
    assert space.rejections > 0, "the alert KvserverSpaceRejectsWrites counts these"
    assert space.problems() == [STALLED]
    assert caplog.text.count(STALLED) == 1
    assert "the store is full" not in caplog.text

    shell.machine.store.unpin(pin)
    shell.ticks(3)
    assert space.problems() == []
    assert accepts(shell, put(b"k", bytes(10_000)))


def test_slow_compaction_is_never_reported_as_stalled() -> None:
    store = Mock(removed_revision=1, removed_records=0)
    detector = StallDetector(store)
    for step in range(5):
        store.removed_records += 1
        assert not detector.note_overdue_write(step * limits.SPACE_STALL_SECONDS)


# -- the reserve ------------------------------------------------------------------------------------------------------

EXISTS = pb.Compare(key=b"item/00000", target=pb.Compare.VERSION, result=pb.Compare.GREATER, version=0)
GROWS = put_op(b"new", VALUE)


@pytest.mark.parametrize(
    ("message", "admitted"),
    [
        pytest.param(put(b"new"), False, id="a new key"),
        pytest.param(txn(GROWS, delete_op(b"absent")), False, id="a new key and a delete of nothing"),
        pytest.param(pb.LeaseGrantRequest(ID=2, TTL=10), True, id="a session"),
        pytest.param(pb.PutRequest(key=b"lock", value=b"me", lease=1), True, id="a leased key"),
        pytest.param(pb.PutRequest(key=b"big", value=bytes(5000), lease=1), False, id="a large leased key"),
        pytest.param(txn(put_op(b"claims/1", lease=1), put_op(b"tries/1")), True, id="a claim and its count"),
        pytest.param(txn(put_op(b"claims/1", lease=1), GROWS), False, id="a new key behind a leased one"),
        pytest.param(txn(*(put_op(b"m/%d" % n, lease=1) for n in range(100))), False, id="many keys on one lease"),
        pytest.param(put(b"item/00000", bytes(2000)), True, id="a small update"),
        pytest.param(put(b"item/00000", bytes(5000)), False, id="an update that grows large"),
        pytest.param(put(b"large", bytes(6000)), True, id="a large update that does not grow"),
        pytest.param(txn(delete_op(b"item/00000"), put_op(b"result", bytes(2000))), True, id="an acknowledgement"),
        pytest.param(txn(delete_op(b"item/00000"), put_op(b"result", bytes(8000))), False, id="a large result"),
        pytest.param(txn(*[delete_op(b"item/00000")] * 9, put_op(b"r", bytes(8000))), False, id="one delete, repeated"),
        pytest.param(txn(delete_op(b"item/", b"item0"), put_op(b"floor", bytes(8000))), True, id="a trim"),
        pytest.param(pb.TxnRequest(compare=[EXISTS], failure=[GROWS]), True, id="growth on the branch not taken"),
        pytest.param(
            txn(pb.RequestOp(request_txn=pb.TxnRequest(compare=[EXISTS], success=[GROWS]))), False, id="nested growth"
        ),
        pytest.param(txn(*(put_op(b"n/%d" % n, b"") for n in range(300))), False, id="a long txn that grows"),
        pytest.param(
            txn(*(delete_op(b"item/%05d" % n) for n in range(300)), GROWS), True, id="a long txn that shrinks"
        ),
    ],
)
def test_full_store_rejects_growth_but_admits_leases_small_updates_and_shrinking_txns(
    message: Message, admitted: bool
) -> None:
    shell = member()
    assert accepts(shell, pb.LeaseGrantRequest(ID=1, TTL=600))
    assert accepts(shell, put(b"large", bytes(6000)))
    fill(shell)
    revision = shell.machine.store.revision
    assert accepts(shell, message) == admitted
    assert admitted or shell.machine.store.revision == revision
    # Replaying the log must give the same state, even if the member restarts with a larger quota.
    restarted = shell.after_crash(quota_bytes=1 << 30)
    assert restarted.machine.store.hash_kv() == shell.machine.store.hash_kv()


@pytest.mark.parametrize("operations", [1, 300])
def test_txn_rejected_by_a_full_store_is_freed_without_the_cyclic_garbage_collector(operations: int) -> None:
    shell = member()
    fill(shell)
    message = txn(*(put_op(b"n/%d" % n) for n in range(operations)))
    parsed, results = Txn(message), []
    references = sys.getrefcount(parsed)
    gc.disable()
    try:
        shell.service.txn(message.SerializeToString(), parsed, results.append)
        shell.settle()
        assert [type(result) for result in results] == [errors.NoSpaceError]
        assert sys.getrefcount(parsed) == references
    finally:
        gc.enable()


def test_leases_count_against_the_quota_and_long_ttls_are_rejected_first() -> None:
    shell = member()
    long = next(n for n in range(1, 10_000) if not accepts(shell, pb.LeaseGrantRequest(ID=n, TTL=86_400)))
    short = next(n for n in range(long, 10_000) if not accepts(shell, pb.LeaseGrantRequest(ID=n, TTL=60)))
    assert long * limits.QUOTA_LEASE_BYTES == pytest.approx(0.95 * QUOTA, rel=0.01)
    assert short * limits.QUOTA_LEASE_BYTES == pytest.approx(QUOTA, rel=0.01)
    # The leases have used up the reserve, so even a small write for a lock is rejected.
    assert not accepts(shell, pb.PutRequest(key=b"lock", value=bytes(100), lease=1))
    assert accepts(shell, txn(delete_op(b"k")))


def test_unauthorized_write_on_a_full_store_gets_permission_denied() -> None:
    cluster, _ = guarded(3, **AUTO)
    ann, bob = (Client(cluster.followers()[0], user) for user in ("ann", "bob"))
    full = told(errors.NoSpaceError)
    next(n for n in range(1000) if do(cluster, ann, "KV/Put", put(b"a/%d" % n, VALUE)) == full)
    assert isinstance(do(cluster, ann, "KV/Put", put(b"a/0", VALUE)), bytes)
    for key in (b"a/0", b"a/new"):
        assert do(cluster, bob, "KV/Put", put(key, VALUE)) == told(DENIED)
        assert do(cluster, bob, "KV/Txn", txn(put_op(key, VALUE))) == told(DENIED)
    cluster.check_equal()


# -- the alarm --------------------------------------------------------------------------------------------------------


def test_nospace_alarm_survives_a_restart_and_clears_once_space_is_freed() -> None:
    shell = member()
    fill(shell)
    assert alarms(shell) == [pb.NOSPACE]
    # The alarm is not marked as lasting, so a backup does not make it permanent.
    assert shell.machine.alarms(lasting_only=True) == []
    assert shell.service.healthy(False, frozenset()) == (True, "")
    shell.defragment()
    shell.settle()
    shell = shell.after_crash()
    shell.ticks(QUIET_TICKS)
    assert alarms(shell) == [pb.NOSPACE]
    assert accepts(shell, delete_items())
    assert accepts(shell, put(b"new", VALUE))
    shell.ticks(QUIET_TICKS)
    assert alarms(shell) == []


def test_nospace_alarm_clears_when_the_quota_is_raised() -> None:
    shell = member()
    fill(shell)
    shell = shell.after_crash(quota_bytes=2 * QUOTA)
    shell.ticks(QUIET_TICKS)
    assert alarms(shell) == []
    assert accepts(shell, put(b"new", VALUE))


def test_client_raised_nospace_alarm_blocks_even_small_updates_until_it_is_disarmed() -> None:
    shell = member()
    fill(shell)
    shell.do(pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, memberID=MEMBER, alarm=pb.NOSPACE))
    assert not accepts(shell, put(b"item/00000"))
    assert accepts(shell, delete_items())
    shell.ticks(2 * QUIET_TICKS)
    assert alarms(shell) == [pb.NOSPACE]
    assert not accepts(shell, put(b"new"))
    shell.do(pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, memberID=MEMBER, alarm=pb.NOSPACE))
    assert accepts(shell, put(b"new"))


def test_history_awaiting_removal_after_a_compaction_raises_no_nospace_alarm_in_etcd_mode() -> None:
    shell = Shell(quota_bytes=10_000)
    for _ in range(100):
        shell.do(put(b"k", VALUE))
    shell.propose(pb.CompactionRequest(revision=shell.machine.store.revision))
    shell.settle(work=False)
    assert shell.machine.store.size_bytes > 10_000
    shell.ticks(settled=False)
    ticket = submit(shell, put(b"new"))
    shell.settle()
    assert isinstance(ticket.result, bytes)
    assert alarms(shell) == []


# -- several members --------------------------------------------------------------------------------------------------


def restart_with(cluster: Cluster, shell: Shell, **changes: object) -> Shell:
    usual, cluster.changes = cluster.changes, {**cluster.changes, **changes}
    cluster.crash(shell.member_id)
    cluster.changes = usual
    restarted = cluster.members[shell.member_id]
    cluster.until(lambda: restarted.engine.is_serving)
    cluster.tick(2)
    return restarted


def test_smallest_member_quota_limits_the_cluster_until_that_member_is_removed() -> None:
    cluster, leader = running(3, **{**AUTO, "quota_bytes": 10 * QUOTA})
    small = restart_with(cluster, cluster.followers()[0], quota_bytes=QUOTA)
    cluster.isolate(small.member_id)
    assert 0.85 * QUOTA < fill(leader, cluster.settle) * len(VALUE) < 0.9 * QUOTA
    cluster.heal()
    cluster.tick(30)
    cluster.check_equal()
    assert alarms(small) == [pb.NOSPACE]
    cluster.see_through(request(leader, removal(small.member_id)))
    cluster.until(lambda: not alarms(leader))
    assert accepts(leader, put(b"new", VALUE), cluster.settle)


def test_smallest_member_memory_limits_the_cluster_including_per_key_overhead() -> None:
    cluster, leader = running(3, **{**AUTO, "quota_bytes": 1 << 30, "memory_bytes": 1 << 40})
    restart_with(cluster, cluster.followers()[0], memory_bytes=limits.MEMORY_BUDGET_BYTES_MIN)
    leader.service.request_bytes_max = MIB
    batches = (txn(*(put_op(b"%d/%d" % (batch, n), b"") for n in range(200))) for batch in range(200))
    assert not all(accepts(leader, batch, cluster.settle) for batch in batches)
    budget = leader.engine.space.budget.memory_bytes
    assert budget < 7 * MIB
    assert leader.machine.store.size_bytes < budget / 5


def with_learner(**changes: object) -> tuple[Cluster, Shell, Shell]:
    """Return a cluster that holds about 100 KB, its leader, and a learner with other settings."""
    cluster, leader = running(3, **AUTO)
    cluster.tick(2)
    for number in range(110):
        assert accepts(leader, put(b"item/%05d" % number, VALUE), cluster.settle)
    cluster.see_through(request(leader, addition(Member(4, ("http://127.0.0.1:4",), is_learner=True))))
    return cluster, leader, restart_with(cluster, cluster.start(4), **changes)


def test_learner_with_a_small_quota_blocks_no_writes_and_is_promoted_only_if_the_data_fits() -> None:
    cluster, leader, learner = with_learner(quota_bytes=QUOTA // 4)
    assert accepts(leader, put(b"new", VALUE), cluster.settle)
    cluster.tick(2)
    assert alarms(leader) == []
    reason = "--quota-backend-bytes of member n (4) is too small for the data"
    assert learner.engine.space.problems() == [reason]
    refused = request(leader, promotion(4))
    cluster.see_through(refused)
    assert reason in str(refused.result)
    assert accepts(leader, delete_items(), cluster.settle)
    cluster.see_through(request(leader, promotion(4)))
    assert leader.engine.space.budget.quota_bytes == QUOTA // 4


@pytest.mark.parametrize(("version", "is_admitted"), [("3.7.0+4", False), ("3.7.0+5", True)])
def test_learner_with_a_small_quota_does_not_reduce_the_leased_keys_that_a_full_store_admits(
    version: str, is_admitted: bool
) -> None:
    cluster, leader = running(3, **{**AUTO, "cluster_version": version, "quota_bytes": 4 * MIB})
    cluster.tick(2)
    cluster.see_through(request(leader, addition(Member(4, ("http://127.0.0.1:4",), is_learner=True))))
    restart_with(cluster, cluster.start(4), quota_bytes=QUOTA)
    assert accepts(leader, pb.LeaseGrantRequest(ID=1, TTL=600), cluster.settle)
    leader.service.request_bytes_max = MIB
    for size in (100_000, 5000):
        next(n for n in range(1000) if not accepts(leader, put(b"%d/%d" % (size, n), bytes(size)), cluster.settle))
    claims = txn(*(put_op(b"claim/%d" % number, VALUE, lease=1) for number in range(20)))
    assert accepts(leader, claims, cluster.settle) == is_admitted


def test_learner_with_an_equal_quota_is_promoted_on_a_full_store() -> None:
    cluster, leader, _ = with_learner()
    fill(leader, cluster.settle)
    cluster.see_through(request(leader, promotion(4)))
    assert 4 in leader.machine.conf_state.voters


def test_nospace_alarm_names_the_member_and_the_limit_that_caused_it() -> None:
    cluster, leader = running(3, **{**AUTO, "quota_bytes": 10 * QUOTA})
    first, second = cluster.followers()
    restart_with(cluster, first, quota_bytes=QUOTA)
    fill(leader, cluster.settle)
    assert [alarm.memberID for alarm in leader.machine.alarms()] == [first.member_id]
    assert f"--quota-backend-bytes of member n ({first.member_id})" in leader.engine.space.problems()[0]
    restart_with(cluster, second, quota_bytes=QUOTA // 2)
    assert [alarm.memberID for alarm in leader.machine.alarms()] == [second.member_id]


def test_new_leader_clears_the_nospace_alarm_that_the_old_leader_raised() -> None:
    cluster, leader = running(3, **AUTO)
    cluster.tick(2)
    fill(leader, cluster.settle)
    cluster.isolate(leader.member_id)
    successor = cluster.elect([shell.member_id for shell in cluster.followers()])
    assert alarms(successor) == [pb.NOSPACE]
    assert accepts(successor, delete_items(), cluster.settle)
    cluster.until(lambda: not alarms(successor))


def test_mixed_version_cluster_writes_only_entry_kinds_of_the_older_release() -> None:
    shell = member(cluster_version="3.7.0")
    for _ in range(500):
        assert accepts(shell, put(b"k", VALUE))
    fill(shell)
    shell.ticks(3)
    assert shell.machine.store.compact_revision > 0
    kinds = {entry.data.removeprefix(log_records.CLUSTER)[:1] for entry in shell.durable_entries() if not entry.type}
    assert kinds == {b"", log_records.MEMBER_PUBLISH, log_records.CLUSTER_VERSION, log_records.PUT, log_records.COMPACT}


# -- bursts -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("changes", "key_bytes", "txns"),
    [(SMALL_MEMORY, 1, 240), (SMALL_MEMORY, 200, 100), ({}, 1, 90)],
    ids=["memory, short keys", "memory, long keys", "quota"],
)
def test_burst_of_large_txns_stops_short_of_the_quota_so_that_locks_can_still_be_taken(
    changes: dict[str, int], key_bytes: int, txns: int
) -> None:
    shell = member(**changes)
    keys = ([(b"%d/%d" % (number, n)).ljust(key_bytes) for n in range(128)] for number in range(txns))
    tickets = [submit(shell, txn(*(put_op(key, b"") for key in some))) for some in keys]
    while not all(ticket.done for ticket in tickets):
        shell.ticks()
    assert 0.85 < shell.engine.space.usage().live < 0.92
    assert accepts(shell, pb.LeaseGrantRequest(ID=1, TTL=10))
    assert accepts(shell, pb.PutRequest(key=b"lock", lease=1))


@pytest.mark.parametrize(
    ("count", "message"),
    [
        (16_000, lambda number: pb.LeaseGrantRequest(ID=number, TTL=86_400)),
        (4500, lambda number: txn(*(put_op(b"%d.%d" % (number, n), b"") for n in range(8)))),
    ],
    ids=["lease grants", "small txns"],
)
def test_burst_of_tiny_writes_stops_at_the_memory_budget(count: int, message: Callable[[int], Message]) -> None:
    shell = member(**SMALL_MEMORY)
    tickets = [submit(shell, message(number)) for number in range(1, count)]
    while not all(ticket.done for ticket in tickets):
        shell.ticks()
    assert 0.5 < shell.engine.space.usage().live < 1
    assert accepts(shell, pb.LeaseGrantRequest(ID=1 << 40, TTL=10))


def test_write_queue_over_its_memory_limit_rejects_large_puts_but_accepts_a_lease_grant() -> None:
    shell = member(**SMALL_MEMORY)
    tickets = [submit(shell, put(b"k", bytes(500_000))) for _ in range(40)]
    assert sum(write.size for write in shell.engine.admission.waiting) <= shell.engine.space.budget.memory_bytes
    small = submit(shell, pb.LeaseGrantRequest(ID=1, TTL=10))
    while not all(ticket.done for ticket in (*tickets, small)):
        shell.ticks()
    assert {type(ticket.result) for ticket in tickets} == {bytes, errors.TooManyRequestsError}
    assert isinstance(small.result, bytes)
    again = [submit(shell, put(b"k", bytes(500_000))) for _ in range(7)]
    while not all(ticket.done for ticket in again):
        shell.ticks()
    assert {type(ticket.result) for ticket in again} == {bytes}


def test_writes_that_wait_behind_a_stalled_disk_do_not_report_an_empty_store_as_full() -> None:
    shell = member()
    tickets = [submit(shell, put(b"k", bytes(10_000))) for _ in range(30)]
    for _ in range(shell.engine.settings.request_timeout_ticks):
        shell.ticks(settled=False)
    assert type(tickets[-1].result) is errors.TooManyRequestsError
    shell.settle()
    assert alarms(shell) == []
