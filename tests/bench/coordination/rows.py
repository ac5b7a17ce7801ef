"""The rows of the comparison: which load runs on which clients."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from tests.bench.coordination import brokers, coordinators, loads


class Entrant(NamedTuple):
    """A client, and its server. The tables show each product's fastest variant."""

    product: str
    server: str
    client: type
    variant: str = ""


class Row(NamedTuple):
    """A load.

    Attributes:
        backlog: The messages that its topic is filled with first.
        keys: How many ordering keys those share, or 0 for none.
        is_delayed: Whether the clients connect through a relay that adds network delay.
        seconds: The duration of a run, if it does not depend on ``--seconds``.
    """

    name: str
    load: Callable[..., object]
    entrants: tuple[Entrant, ...]
    backlog: int = 0
    is_latency: bool = False
    keys: int = 0
    is_delayed: bool = False
    seconds: float | None = None


_ZOOKEEPER = Entrant("ZooKeeper", "ZooKeeper", coordinators.Kazoo)
COORDINATORS = (Entrant("kvserver", "kvserver", coordinators.Recipes), _ZOOKEEPER)
PLAIN_WRITERS = (Entrant("kvserver", "kvserver", coordinators.RecipesWithPlainPut), _ZOOKEEPER)
LOCKS = (*COORDINATORS, Entrant("redis-py", "Redis", coordinators.RedisPy))
CONTENDED_LOCKS = (*LOCKS, Entrant("redis-py, tuned", "Redis", coordinators.RedisPyTuned))
_OURS = Entrant("kvserver", "kvserver", brokers.Recipes)
_REDIS = Entrant("Redis Streams", "Redis", brokers.RedisStreams)
_NATS = Entrant("NATS JetStream", "NATS", brokers.NatsPush)
PUBLISHERS = (_OURS, _NATS, _REDIS)
READERS = (_OURS, _NATS._replace(variant="push"), _NATS._replace(client=brokers.NatsPull, variant="pull"), _REDIS)
GROUPS = (
    *READERS,
    Entrant("FastStream on NATS", "NATS", brokers.FastStreamPush, "push"),
    Entrant("FastStream on NATS", "NATS", brokers.FastStreamPull, "pull"),
)
BATCHES = (*READERS[:3], _NATS._replace(client=brokers.NatsPullAckAll, variant="pull, one ack per batch"))


def _also_with_delay(row: Row) -> tuple[Row, Row]:
    return row, row._replace(name=f"{row.name}, with delay", is_delayed=True)


def rows(backlog: int) -> list[Row]:
    """Return the rows, given the size of the large topic."""
    small = backlog // 10
    hold_lock = partial(loads.lock, threads=4, locks=1, hold_seconds=0.002)

    def batches(name: str, keys: int) -> Row:
        load = partial(loads.drain_batches, backlog=backlog, keys=keys)
        return Row(f"pub/sub: group, batch=500, {name}", load, BATCHES, backlog, keys=keys)

    return [
        Row("discovery: new instance to reader", loads.discover, COORDINATORS, is_latency=True),
        *_also_with_delay(Row("locks: one thread", partial(loads.lock, threads=1, locks=1), LOCKS)),
        Row("locks: eight threads, eight locks", partial(loads.lock, threads=8, locks=8), COORDINATORS),
        Row("locks: four threads, one lock", partial(loads.lock, threads=4, locks=1), COORDINATORS),
        # A starved contender waits for the whole run, so longest waits are comparable only at a fixed duration.
        *_also_with_delay(Row("locks: four threads, one lock, held 2 ms", hold_lock, CONTENDED_LOCKS, seconds=2)),
        Row("election: handovers", partial(loads.elect, candidates=3), COORDINATORS),
        *_also_with_delay(Row("pub/sub: one publisher", partial(loads.publish, publishers=1), PUBLISHERS)),
        Row("pub/sub: 50 publishers", partial(loads.publish, publishers=50), PUBLISHERS),
        Row("pub/sub: round trips", partial(loads.fan_out, subscribers=1), READERS),
        Row("pub/sub: fan-out to 500", partial(loads.fan_out, subscribers=500), READERS),
        Row(f"pub/sub: replay of {backlog:,}", partial(loads.replay, backlog=backlog), READERS, backlog),
        Row(f"pub/sub: group, backlog of {small:,}", partial(loads.drain, backlog=small), GROUPS, small),
        Row(f"pub/sub: group, backlog of {backlog:,}", partial(loads.drain, backlog=backlog), GROUPS, backlog),
        batches("no keys", 0),
        batches("ten keys", 10),
        *_also_with_delay(Row("hot reload: plain put", loads.reload, PLAIN_WRITERS, is_latency=True)),
        *_also_with_delay(Row("hot reload: validation and history", loads.reload, COORDINATORS, is_latency=True)),
    ]
