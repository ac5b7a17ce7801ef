"""The members, assignment and current partition owners of a partitioner."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from recipes._runtime.loggers import get_logger
from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.primitives.keys import ASSIGNMENT, COUNT, LEADER, MEMBERS, PARTITION_CLAIMS, partitioner_base
from recipes.primitives.partitioner.rebalancing import Assignment

logger = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class PartitionGroup:
    """A group that divides partitions among its members.

    Attributes:
        name: The group's name.
        count: The number of partitions.
        members: The live members.
        leader: The member that assigns partitions, or "".
        assignment: The target assignment.
        owners: The current owner of each owned partition.
    """

    name: str
    count: int
    members: tuple[str, ...]
    leader: str
    assignment: Assignment
    owners: Mapping[int, str]


async def read_group(client: Client, name: str) -> PartitionGroup:
    """Return the state of a group."""
    base = partitioner_base(name)
    seen = await client.txn(
        then=[
            Get(base + COUNT),
            Get(base + MEMBERS, prefix=True, keys_only=True),
            Get(f"{base}{LEADER}/", prefix=True, sort_by="create", limit=1),
            Get(base + ASSIGNMENT),
            Get(base + PARTITION_CLAIMS, prefix=True, sort_by="create"),
        ]
    )
    count, leader, dealt = (seen.range(place).first for place in (0, 2, 3))
    assignment = Assignment()
    if dealt is not None:
        try:
            assignment = Assignment.decode(dealt.value)
        except ValueError as error:
            logger.warning("skipping the invalid assignment %s: %s", dealt.key, error)
    owners: dict[int, str] = {}
    for item in seen.range(4):
        number = item.key.removeprefix(base + PARTITION_CLAIMS).partition("/")[0]
        if number.isdecimal():
            owners.setdefault(int(number), item.value.decode(errors="replace"))
    return PartitionGroup(
        name,
        int(count.text) if count is not None and count.text.isdecimal() else 0,
        tuple(item.key.rpartition("/")[2] for item in seen.range(1)),
        "" if leader is None else leader.value.decode(errors="replace"),
        assignment,
        owners,
    )
