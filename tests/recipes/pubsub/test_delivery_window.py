"""The rule of ``DeliveryWindow``, over seeded histories."""

import random

import pytest

from recipes.pubsub.consumer_group.shard_state.delivery_window import DeliveryWindow


@pytest.mark.parametrize("batch", [1, 50, 500])
def test_room_ends_where_the_committed_record_says(batch):
    rng = random.Random(batch)
    window = DeliveryWindow(batch)
    committed_end = window.size
    for _ in range(300):
        size = window.next_size()
        written_end = window.admitted + size
        assert size >= batch
        assert window.admitted + window.room == committed_end
        window.admitted += rng.choice([0, 0, max(0, window.room)])
        if rng.random() < 0.7:
            window.stored()
            committed_end = written_end
