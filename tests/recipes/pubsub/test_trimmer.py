"""How a trim of handled messages counts the losses of a group that was rewound meanwhile."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from recipes import Topic
from recipes.ctl.inventory.backlogs.topics import lost_by_group
from recipes.errors import UnavailableError
from recipes.pubsub import trimmer
from recipes.pubsub.trimmer import Trimmer
from tests.recipes.pubsub.groups import KEYS
from tests.recipes.pubsub.small_topics import create_group

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]


async def topic_with_three_unhandled_messages(kv) -> Trimmer:
    topic = Topic(kv, "orders", keep_messages=None)
    await create_group(topic, "billing")
    for _ in range(3):
        await topic.publish("order")
    return Trimmer(kv, KEYS, lambda: None)


@pytest.mark.parametrize("handled", [None, list])
async def test_each_trimmed_message_is_charged_once_to_a_group_that_has_not_handled_it(kv, handled):
    trimming = await topic_with_three_unhandled_messages(kv)
    assert await trimming.trim(keep=1, handled=handled) == 2
    assert await lost_by_group(kv, KEYS, ["billing"]) == {"billing": 2}


async def test_failure_to_count_the_losses_is_logged_and_does_not_fail_the_trim(kv, monkeypatch, caplog):
    trimming = await topic_with_three_unhandled_messages(kv)
    monkeypatch.setattr(trimmer, "unhandled_by_group", AsyncMock(side_effect=UnavailableError("down")))
    assert await trimming.trim(keep=1, handled=list) == 2
    assert "could not count lost messages" in caplog.text
