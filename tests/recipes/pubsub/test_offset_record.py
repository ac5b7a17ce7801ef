"""The stored form of a shard's record, which members of other releases read too."""

from __future__ import annotations

import json
from dataclasses import FrozenInstanceError

import pytest

from recipes.pubsub.consumer_group.offsets import Failure, ShardProgress

BITMAP_REVISIONS = 2**24

RECORDS = [
    (ShardProgress(7, [], 7), {}),
    (ShardProgress(7, [], 7, owner=3, ahead=16, obeys_controls=True), {"owner": 3, "ahead": 16, "controls": 1}),
    (ShardProgress(7, [], 7, {"a": 2}, due={"a": 1.5}), {"tries": {"a": 2}, "due": {"a": 1.5}}),
    (ShardProgress(7, [], 7, alone="a", shards=4), {"alone": "a", "shards": 4}),
    (ShardProgress(7, [], 7, failure=Failure("a", "why", "where")), {"failure": ["a", "why", "where"]}),
    (ShardProgress(7, [8, 9, 12], 14), {"left": "AQcBEwA="}),
    (ShardProgress(7, [8, 10**9], 10**9 + 2), {"left": "AQEBAQA=", "far": "+JPr3AMC"}),
    (
        ShardProgress(7, [8], 8, done={8: {"a-00", "a-10", "b-01"}}),
        {"left": "AQEBAQA=", "done": [[8, "a-", "0010"], [8, "b-", "01"]]},
    ),
]


@pytest.mark.parametrize(("progress", "fields"), RECORDS)
def test_each_field_has_its_released_form(progress: ShardProgress, fields: dict[str, object]) -> None:
    stored = {"offset": 7, "tries": {}, **fields}
    assert json.loads(progress.encode()) == stored
    assert ShardProgress.decode(json.dumps(stored).encode()) == progress


def test_new_record_has_handled_nothing_beyond_its_offset_and_cannot_be_changed() -> None:
    progress = ShardProgress(0)
    assert (progress.reached, progress.ahead) == (0, 0)
    assert not progress.has_handled(1)
    with pytest.raises(FrozenInstanceError):
        progress.offset = 1


def test_record_has_handled_all_but_its_pending_revisions_up_to_the_last_delivered_one() -> None:
    assert [offset for offset in range(6, 9) if ShardProgress(7).has_handled(offset)] == [6, 7]
    progress = ShardProgress(7, [8, 10], 11, done={10: {"a-00"}})
    assert [offset for offset in range(6, 14) if progress.has_handled(offset)] == [6, 7, 9, 11]
    assert [progress.has_handled(10, message_id) for message_id in ("a-00", "a-01")] == [True, False]


def test_record_is_valid_only_for_its_own_number_of_shards_if_it_has_one() -> None:
    assert [ShardProgress(0, shards=shards).is_valid_for(2) for shards in range(4)] == [True, False, True, False]


@pytest.mark.parametrize(("span", "is_far"), [(BITMAP_REVISIONS, False), (BITMAP_REVISIONS + 1, True)])
def test_bitmap_has_every_pending_revision_that_it_can_reach(span: int, is_far: bool) -> None:
    left = [8, 9, 7 + BITMAP_REVISIONS]
    stored = json.loads(ShardProgress(7, left, 7 + span).encode())
    assert (stored.pop("far", None) is not None) is is_far
    assert ShardProgress.decode(json.dumps(stored).encode()).left == left


@pytest.mark.parametrize("distance", [0, 1, 127, 128, 129, 2**14, 2**14 - 1])
def test_distances_round_trip_at_the_boundaries_of_a_varint(distance: int) -> None:
    progress = ShardProgress(7, [8, 10**9], 10**9 + distance)
    assert ShardProgress.decode(progress.encode()) == progress


@pytest.mark.parametrize(
    "fields", [{"left": "AQc?BEwA="}, {"far": "A?Q=="}, {"far": "AYA="}, {"left": ""}, {"failure": ["a"]}]
)
def test_damaged_field_is_rejected(fields: dict[str, object]) -> None:
    with pytest.raises(ValueError):
        ShardProgress.decode(json.dumps({"offset": 7, "tries": {}, **fields}).encode())


@pytest.mark.parametrize(("entries", "through", "left"), [(999, 12, [8, 9, 11]), (1000, 9, [8, 9])])
def test_record_ends_at_the_revision_that_exceeds_1000_partly_handled_batches(
    entries: int, through: int, left: list[int]
) -> None:
    first = {f"a-{number}00" for number in range(entries)}
    done = {9: {"a-00", "a-10"}, 8: first}
    stored = ShardProgress.decode(ShardProgress(7, [8, 9, 11], 12, done=done).encode())
    assert (stored.through, stored.left) == (through, left)
    assert stored.done == (done if through == 12 else {8: first})
