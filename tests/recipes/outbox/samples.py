"""Outbox rows and inbox deliveries for tests."""

from __future__ import annotations

from recipes.integrations._outbox.rows import Envelope, Row
from recipes.sync import Delivery, Topic


def row(seq: int, lane: str = "", name: str = "orders", kind: str = "topic") -> Row:
    return Row(str(seq), name, lane or str(seq), Envelope(kind, name, "", {}).encode(), b"", 0, 0, seq)


def delivered(shop, *groups: str) -> list[Delivery]:
    """Return a delivery of one new message for each group, as a handler gets it."""
    topic = Topic(shop.svc.client, "events")
    topic.publish("x")
    deliveries = []
    for group in groups:
        with topic.consume(group, shards=1) as member:
            deliveries.append(next(iter(member)))
    return deliveries
