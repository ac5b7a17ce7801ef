"""What the campaign's ``Service`` processes hold in the store."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from recipes import Client, Get
from recipes.pubsub.topic import SHARDS
from tests.campaigns.chaos.names import NEWS, NOTIFY, SERVICE, SHIP

RECORDS = f"services.processes/{SERVICE}/"
_GROUP = f"partitions/{NEWS}@{SERVICE}/"

ONE_PER_PROCESS = (
    RECORDS,
    f"fires.workers/{SERVICE}.tick/",
    f"leaders/{SERVICE}/boss/",
    f"{_GROUP}members/",
    f"services.schedulers/{SERVICE}/",
)
"""A healthy process has exactly one key under each of these, all on one lease."""

SHARD_CLAIMS = f"{_GROUP}claims/"

CLAIMS = (f"fires.claims/{SERVICE}.tick/", *(f"queues/{SERVICE}.{task}/claims/" for task in (SHIP, NOTIFY)))
"""Keys that exist only while a handler runs or is about to."""


async def leases_by_pid(kv: Client) -> dict[int, int]:
    """Return the lease of each process that has a worker record."""
    return {item.json()["pid"]: item.lease_id for item in await kv.range(RECORDS, prefix=True)}


async def unrecovered(kv: Client, pids: Collection[int]) -> list[str]:
    """Describe each key that these processes lack, or have more than once."""
    seen = await kv.txn(then=[Get(prefix, prefix=True) for prefix in (*ONE_PER_PROCESS, SHARD_CLAIMS)])
    leases = {item.json()["pid"]: item.lease_id for item in seen.range(0)}
    found = []
    for index, prefix in enumerate(ONE_PER_PROCESS):
        keys = Counter(item.lease_id for item in seen.range(index))
        counts = {pid: keys[leases.get(pid)] for pid in pids}
        found += [f"process {pid} has {count} keys in {prefix}" for pid, count in counts.items() if count != 1]
    shards = sorted(int(item.key.split("/")[3]) for item in seen.range(len(ONE_PER_PROCESS)))
    if shards != list(range(SHARDS)):
        found.append(f"the claimed shards are {shards}")
    return found


async def claims(kv: Client) -> set[str]:
    """Return the claims on calls and cron runs, each with its fencing token."""
    seen = await kv.txn(then=[Get(prefix, prefix=True) for prefix in CLAIMS])
    return {f"{item.key} ({item.create_revision})" for index in range(len(CLAIMS)) for item in seen.range(index)}
