"""A failover as Patroni's store layer sees it: ``python -m tests.compatibility.foreign.patroni_store HOST:PORT``.

It prints what each call is told. It is a program of its own because Patroni's threads look for the server for ever.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator

from patroni.dcs import AbstractDCS, Cluster, get_dcs


def store(endpoint: str, name: str) -> AbstractDCS:
    """Return what the Patroni of one PostgreSQL server uses."""
    times = {"ttl": 20, "loop_wait": 3, "retry_timeout": 5}
    return get_dcs({"etcd3": {"host": endpoint}, "scope": "orders", "name": name, **times})


def seen(endpoint: str) -> Cluster:
    """Return the cluster as it is now; a Patroni that runs learns of changes a moment later."""
    return store(endpoint, "onlooker").get_cluster()


def leader(cluster: Cluster) -> str | None:
    return cluster.leader.name if cluster.leader else None


def a_failover(endpoint: str) -> Iterator[tuple[str, object]]:
    """Found a cluster of two servers, and let the second take over; yields what either is told."""
    first, second = (store(endpoint, name) for name in ("first", "second"))
    yield "nobody leads", seen(endpoint).is_unlocked()
    yield "first founds the cluster", bool(first.initialize(create_new=True, sysid="1"))
    yield "so does second", bool(second.initialize(create_new=True, sysid="2"))
    yield "settings are written", bool(first.set_config_value(json.dumps({"ttl": 20})))
    for name, each in (("first", first), ("second", second)):
        yield f"{name} is a member", bool(each.touch_member({"state": "running", "conn_url": f"postgres://{name}"}))
    yield "first wants to lead", bool(first.attempt_to_acquire_leader())
    yield "so does second", bool(second.attempt_to_acquire_leader())
    cluster = seen(endpoint)
    yield (
        "leader, members, settings",
        (leader(cluster), sorted(one.name for one in cluster.members), cluster.config.data),
    )
    yield "first goes on", bool(first.update_leader(cluster, 42))
    yield "second reads how far it is", seen(endpoint).status.last_lsn
    yield "second cannot say that it leads", bool(second.update_leader(cluster, 43))
    yield "first gives up", bool(first.delete_leader(cluster.leader))
    yield "second is woken", second.watch(None, 60)
    yield "who leads", leader(seen(endpoint))
    yield "second wants to lead", bool(second.attempt_to_acquire_leader())
    yield "who leads", leader(seen(endpoint))


if __name__ == "__main__":
    for what, told in a_failover(sys.argv[1]):
        print(f"{what}: {told}", flush=True)
