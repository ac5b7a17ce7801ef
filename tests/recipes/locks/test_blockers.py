"""What each wait rule makes a contender wait for, given its predecessors."""

from __future__ import annotations

import pytest

from kvserver.proto import kv_pb2, rpc_pb2
from recipes.client.types import KeyValue, RangeResult
from recipes.locks.keys import limit_in, limit_suffix, mutex_range, queue_of
from recipes.locks.rwlock import holding
from recipes.locks.wait_rules import STRIDE_MAX, Admission, Blocker, Exclusive, Permits, Standby, group_key

QUEUE = Blocker(b"q/", b"q0")


def predecessors(*leases: int) -> list[KeyValue]:
    """Return the keys ``q/0``, ``q/1`` and so on, nearest first."""
    return [
        KeyValue(kv_pb2.KeyValue(key=b"q/%d" % index, lease=lease, create_revision=100 - index), 0)
        for index, lease in enumerate(leases)
    ]


def departures(count: int) -> Blocker:
    return Blocker(b"q/", b"q0", departures=count)


def test_exclusive_rule_reads_one_key_of_each_queue_and_waits_for_the_nearest() -> None:
    rule = Exclusive(b"q/", b"r/")
    reads = [read.message(b"") for read in rule.before()]
    assert [(read.key, read.limit, read.max_create_revision) for read in reads] == [(b"q/", 1, 0), (b"r/", 1, 0)]
    near, far = predecessors(1, 1)
    assert rule.blocker([[far], [near]], 101) == rule.blocker([[near], [far]], 101) == Blocker(b"q/0")
    assert rule.blocker([[], []], 101) is None
    assert [rule.behind(count) for count in range(3)] == [None, departures(1), departures(2)]


@pytest.mark.parametrize(
    ("front", "leases", "blocker", "is_near_front"),
    [
        (1, [], None, True),
        (1, [1, 2], Blocker(b"q/0"), False),
        (2, [1, 2], Blocker(b"q/0", other_key=b"q/1"), False),
        (3, [1, 2], Blocker(b"q/0"), True),
        (3, [1, 2, 3, 4], Blocker(b"q/0", other_key=b"q/2"), False),
        (3, [1, 2, 2, 4], Blocker(b"q/0"), True),
    ],
)
def test_standby_is_near_the_front_unless_enough_distinct_leases_precede_it(
    front: int, leases: list[int], blocker: Blocker | None, is_near_front: bool
) -> None:
    rule = Standby(b"q/", front)
    assert rule.blocker([predecessors(*leases)], 101) == blocker
    assert (rule.near_front.is_set(), rule.length) == (is_near_front, len(leases))


def test_standby_learns_the_length_of_the_queue_from_a_limited_read() -> None:
    rule = Standby(b"q/")
    assert (rule.length, rule.before()[0].message(b"").limit) == (0, 1)
    response = rpc_pb2.RangeResponse(kvs=[kv_pb2.KeyValue(key=b"q/0", lease=1)], count=9)
    assert rule.blocker([RangeResult(response, 0)], 101) == Blocker(b"q/0")
    assert rule.length == 9
    assert rule.blocker([], 101) is None


def test_standby_that_counts_is_near_the_front() -> None:
    rule = Standby(b"q/", 4)
    assert rule.behind(9) == departures(9)
    assert rule.near_front.is_set()


@pytest.mark.parametrize(("size", "stride"), [(1, 1), (3, 3), (STRIDE_MAX + 2, STRIDE_MAX)])
def test_permits_rule_counts_within_one_stride_of_the_holders_and_follows_a_key_beyond(size: int, stride: int) -> None:
    rule = Permits(b"q/", size, b"size")
    (read,) = (read.message(b"") for read in rule.before())
    assert (read.key, read.limit, read.max_create_revision) == (b"q/", size + stride, 0)
    assert [rule.blocker([predecessors(*[1] * count)], 101) for count in range(size + stride + 1)] == [
        *[None] * size,
        *(departures(count + 1) for count in range(stride)),
        Blocker(b"q/%d" % (stride - 1), puts=True),
    ]


@pytest.mark.parametrize(
    ("size_key", "key", "is_followed"),
    [
        (b"size", b"q/a", True),
        (b"size", b"q/a-of-2", True),
        (b"size", b"q/a-of-3", False),
        (None, b"q/a", False),
        (None, b"q/a-of-2", True),
        (None, b"q/a-of-1", False),
    ],
)
def test_permits_rule_follows_only_a_contender_with_the_same_limit(
    size_key: bytes | None, key: bytes, is_followed: bool
) -> None:
    assert Permits(b"q/", 2, size_key).following(key) == (Blocker(key, puts=True) if is_followed else QUEUE)


def test_admission_rule_waits_for_the_first_group_that_covers_its_key() -> None:
    rule = Admission(b"q/", 2, b"size", "a barrier", b"g/")
    assert (rule.before(), rule.group) == ([], (0, 0))
    (read,) = (read.message(b"") for read in rule.before(25))
    assert (read.key, read.range_end, read.limit) == (group_key(b"g/", 26), b"g0", 1)
    for before in ([], [[]]):
        assert rule.blocker(before, 26) == Blocker(group_key(b"g/", 26), b"g0", puts=True)
    group = KeyValue(kv_pb2.KeyValue(key=group_key(b"g/", 27), value=b"20"), 0)
    assert rule.blocker([[group]], 26) is None
    assert rule.group == (20, 27)


@pytest.mark.parametrize(
    ("key", "name"), [(b"a/b/1f-x-y", b"a/b"), (b"a/1f", b"a"), (b"a/2f-1f", None), (b"1f-x", None)]
)
def test_only_a_key_that_starts_its_last_segment_with_its_lease_is_a_contender(key: bytes, name: bytes | None) -> None:
    assert queue_of(key, 0x1F) == name


def test_keys_of_a_mutex_and_of_permits_can_be_told_apart() -> None:
    start, end = mutex_range(b"a/")
    assert start <= b"a/0" < b"a/ffff" < end < b"a/permits/"
    assert (limit_in("a/permits/1f-x" + limit_suffix(12)), limit_in("a-of-3/permits/1f-x")) == (12, None)


@pytest.mark.parametrize(("queue", "holders"), [("", 0), ("w", 1), ("wwr", 1), ("rr", 2), ("rrwr", 2)])
def test_leading_readers_or_the_first_writer_hold_a_read_write_lock(queue: str, holders: int) -> None:
    assert holding([side == "w" for side in queue]) == holders
