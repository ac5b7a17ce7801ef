"""The rule of ``KeyQueues``, over seeded histories."""

import random
from collections import defaultdict

import pytest

from recipes.pubsub.consumer_group.shard_state.batch_room import BatchRoom
from recipes.pubsub.consumer_group.shard_state.key_queues import KeyQueues
from tests.recipes.pubsub.backlogs import message


@pytest.mark.parametrize("seed", range(10))
def test_each_keys_messages_leave_in_order_and_in_one_call_at_a_time(seed):
    rng = random.Random(seed)
    queues = KeyQueues({}, waiting_bytes_max=1)
    expected = defaultdict(list)
    calls = {}
    due = {}
    held = {}
    for now in range(1, 600):
        if now < 60:
            new = message(now, rng.randrange(4), size=1)
            expected[new.id[:8]].append(new)
            queues.add([new])
        queues.release_due(now)
        if queues.returned:
            queues.free_returned(rng.randrange(1, 4))
        if held and rng.random() < 0.2:
            queues.end_hold(held.pop(rng.choice(list(held))))
        if rng.random() < 0.5 and (head := queues.take()):
            key = head.id[:8]
            assert key not in calls
            assert key not in held
            assert due.get(head.id, 0) <= now
            room = BatchRoom(rng.randrange(3))
            calls[key] = [head, *queues.take_followers([head], room, room.take_from)]
            assert calls[key] == expected[key][: len(calls[key])]
        elif calls:
            key = rng.choice(list(calls))
            if rng.random() < 0.2:
                held[key] = calls[key]
                queues.hold(held[key])
            head, *followers = calls.pop(key)
            for follower in reversed(followers):
                queues.requeue(follower, None)
            if followers and rng.random() < 0.2:
                expected[key].remove(queues.withdraw(followers[0].id))
            if rng.random() < 0.3:
                due[head.id] = now + rng.randrange(5)
                queues.retry(head, due[head.id])
            else:
                queues.finish(expected[key].pop(0))
    assert not any(expected.values())
    assert not queues.is_full
