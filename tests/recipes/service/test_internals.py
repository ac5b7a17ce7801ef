"""The limits that a service passes on to its outbox."""

from __future__ import annotations

import pytest

from recipes import Service
from recipes.pubsub.retention_policy import MESSAGES_KEPT
from recipes.service.internals import declared_limits


@pytest.mark.parametrize(("name", "prefix"), [("room-1", ""), ("room-", "room-")])
def test_limits_name_the_prefix_that_they_were_declared_for(name: str, prefix: str) -> None:
    svc = Service("chat")
    svc.topic(name, prefix=bool(prefix), keep_messages=5)
    assert declared_limits(svc, "room-1").prefix == prefix


@pytest.mark.parametrize(
    ("limits", "has_default_count"),
    [
        ({"keep_seconds": 60}, None),
        ({"keep_messages": 5}, None),
        ({"keep_messages": MESSAGES_KEPT, "keep_seconds": 60}, False),
    ],
)
def test_limits_say_whether_the_count_is_the_default_only_if_their_values_suggest_otherwise(
    limits: dict[str, int], has_default_count: bool | None
) -> None:
    svc = Service("chat")
    svc.topic("room-1", **limits)
    assert declared_limits(svc, "room-1").has_default_count is has_default_count
