"""The one rule that limits topics, queues and dead letters."""

from __future__ import annotations

import pytest

from recipes._core.backlogs.decision import Holding, above_ceiling, item_cost, limit_decision, short_bytes
from recipes._core.store_quota import StoreSpace

QUOTA = 100_000_000
ITEMS_PER_PERCENT = 1000


def decide(used: float, own: float, *, has_history: bool = False, **facts: int) -> tuple[int, int]:
    """Return the decision for items that take 1,000 bytes, given percentages of the quota."""
    space = StoreSpace(QUOTA, round(used * QUOTA / 100), has_history)
    return limit_decision(space, Holding(round(own * ITEMS_PER_PERCENT), 700, **facts))


@pytest.mark.parametrize(
    ("used", "own", "capacity"),
    [(0, 0, 80_000), (70, 10, 20_000), (80, 10, 10_000), (80, 0, 250), (85, 0, 250), (87.5, 0, 125), (95, 0, 1)],
)
def test_queue_gets_what_other_data_leaves_and_may_always_be_short(used: float, own: float, capacity: int) -> None:
    assert decide(used, own)[0] == pytest.approx(capacity, abs=1)


def test_history_of_etcd_does_not_shrink_a_short_backlog() -> None:
    assert decide(95, 0, has_history=True)[0] == 250


@pytest.mark.parametrize(("used", "is_full"), [(84.9, False), (85, True)])
def test_dead_letters_count_only_from_the_ceiling_on(used: float, is_full: bool) -> None:
    assert (decide(used, 0, dead_bytes=QUOTA // 10)[0] <= 0) == is_full


@pytest.mark.parametrize(
    ("used", "own", "facts", "decision"),
    [
        (10, 10, {}, (40_000, 32_000)),
        (70, 10, {}, (20_000, 16_000)),
        (80, 10, {}, (10_000, 0)),
        (10, 10, {"keeps_little": True}, (40_000, 5_000)),
        (10, 10, {"keeps_little": True, "is_store_full": True}, (40_000, 0)),
        (10, 10, {"is_store_full": True}, (40_000, 32_000)),
        (10, 10, {"keeps_little": True, "has_groups": False}, (40_000, 32_000)),
        (80, 10, {"has_groups": False}, (10_000, 8_000)),
        (80, 10, {"declared_count": 4_000}, (10_000, 4_000)),
        (80, 10, {"declared_count": 40_000}, (50_000, 40_000)),
        (80, 10, {"has_other_bound": True}, (1_000_000, 100_000)),
    ],
)
def test_topic_trims_handled_messages_before_it_is_full(used, own, facts, decision) -> None:
    assert decide(used, own, messages_kept=100_000, **facts) == decision


@pytest.mark.parametrize(
    ("used", "own", "others", "is_full", "trims"),
    [
        (86, 20, [30, 30], False, False),
        (87, 20, [], True, False),
        (87, 20, [11], True, False),
        (87, 20, [12], True, False),
        (87, 20, [13], True, True),
        (87, 10, [30, 30], True, False),
        (87, 11, [30, 30], True, True),
        (87, 2, [2] * 20, True, True),
    ],
)
def test_topic_that_awaits_a_group_is_trimmed_only_above_its_fair_share(used, own, others, is_full, trims) -> None:
    sizes = [other * QUOTA // 100 for other in others]
    capacity, keep = decide(used, own, messages_kept=100_000, has_groups=False, awaits_group=True, awaiting_sizes=sizes)
    assert (capacity <= own * ITEMS_PER_PERCENT, keep < own * ITEMS_PER_PERCENT) == (is_full, trims)


def test_other_backlogs_do_not_shorten_a_declared_age() -> None:
    assert decide(88, 20, messages_kept=100_000, has_declared_age=True) == (18_666, 32_000)


@pytest.mark.parametrize(("has_history", "capacity"), [(True, 5_000), (False, 250)])
def test_backlog_that_is_being_read_gets_more_room_if_history_may_be_the_cause(has_history, capacity) -> None:
    assert decide(85, 0, has_history=has_history, is_read=True)[0] == pytest.approx(capacity, abs=1)


@pytest.mark.parametrize("backlogs", [20, 100])
def test_many_stuck_backlogs_do_not_fill_a_kvserver(backlogs: int) -> None:
    used = 0.0
    for _ in range(backlogs):
        used += decide(used, 0)[0] / ITEMS_PER_PERCENT
    assert 80 < used < 90


@pytest.mark.parametrize(("size", "on_etcd"), [(100, 400), (724, 1024), (725, 2048), (2100, 4096)])
def test_large_item_takes_whole_pages_on_etcd(size: int, on_etcd: int) -> None:
    assert [item_cost(StoreSpace(has_history=history), size) for history in (False, True)] == [size + 300, on_etcd]


def test_backlog_without_room_holds_exactly_one_item() -> None:
    assert decide(95, 0) == (1, 0)
    assert decide(95, 0, messages_kept=100_000) == (1, 1)


@pytest.mark.parametrize(("has_history", "percents"), [(False, [85, 86.67, 88.33, 90]), (True, [85, 90, 95, 100])])
def test_room_above_the_ceiling_ends_where_the_store_rejects_writes(has_history, percents) -> None:
    space = StoreSpace(100, has_history=has_history)
    assert [round(above_ceiling(space, thirds), 2) for thirds in range(4)] == percents


@pytest.mark.parametrize(("used", "size"), [(0, 250_000), (85, 250_000), (89, 50_000), (90, 0), (100, 0)])
def test_short_backlog_shrinks_to_nothing_above_the_ceiling(used: int, size: int) -> None:
    assert round(short_bytes(StoreSpace(QUOTA, used * QUOTA // 100))) == size


@pytest.mark.parametrize(("used", "dead", "capacity"), [(84, 100, 250), (85, 100, 150), (85, 6_000, -5_000)])
def test_dead_letters_above_the_ceiling_take_the_place_of_jobs(used: int, dead: int, capacity: int) -> None:
    assert decide(used, 0, dead_bytes=dead * 1000)[0] == capacity


@pytest.mark.parametrize(("own", "keep"), [(39.999, 32_000), (40, 0)])
def test_topic_keeps_its_handled_messages_until_it_is_full(own: float, keep: int) -> None:
    assert decide(own, own, messages_kept=100_000) == (40_000, keep)


def test_service_keeps_one_handled_message_however_large_it_is() -> None:
    held = Holding(1, item_bytes=QUOTA // 10, messages_kept=100_000, keeps_little=True)
    assert limit_decision(StoreSpace(QUOTA), held) == (3, 1)


@pytest.mark.parametrize(("used", "decision"), [(86_665_000, (20_001, 32_000)), (86_666_000, (20_000, 16_000))])
def test_topic_above_its_fair_share_is_trimmed_as_soon_as_it_is_full(used, decision) -> None:
    held = Holding(20_000, 700, messages_kept=100_000, has_groups=False, awaits_group=True, awaiting_sizes=[QUOTA])
    assert limit_decision(StoreSpace(QUOTA, used), held) == decision
