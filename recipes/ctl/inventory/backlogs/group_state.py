"""Whether a consumer group is moving, and if not, why. ``kvctl``, the console and the metrics decide here."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from recipes.ctl.inventory.backlogs.consumer_lag import Lag, Shard, ShardRecord
from recipes.pubsub.consumer_group.offsets import LongCall

STALLED_SECONDS = 60.0
"""How long messages must have waited, in shards without a commit, before their group is stalled."""

OK = "ok"
BEHIND = "behind"
RETRYING = "retrying"
STALLED = "stalled"
NO_MEMBER = "no member"
PAUSED = "paused"
RESHARDING = "resharding"


class ShardBacklog(NamedTuple):
    """A shard with waiting messages.

    Attributes:
        lag: Those messages.
        committed: The revision of its last commit, or else of the group's first start.
        is_retrying: Whether one of them has failed.
        retry_at: When its last waiting retry is due, in Unix time, or 0.
        long_call: The oldest long call of its owner.
    """

    lag: Lag
    committed: int
    is_retrying: bool
    retry_at: float
    long_call: LongCall | None = None


class GroupState(NamedTuple):
    """The state of a consumer group.

    Attributes:
        name: ``ok``, ``behind`` (but moving), ``retrying``, ``resharding``, ``paused``, ``stalled`` or ``no member``.
        waiting: Its unhandled messages.
        oldest_seconds: The age of the oldest of those, or None if there is none.
    """

    name: str
    waiting: int
    oldest_seconds: float | None

    @property
    def is_stuck(self) -> bool:
        """Whether messages wait that nothing will handle until an operator acts."""
        return self.waiting > 0 and self.name in (STALLED, NO_MEMBER)


def group_state(
    shards: Sequence[ShardBacklog],
    written: Mapping[int, float],
    now: float,
    *,
    has_members: bool,
    is_paused: bool = False,
    is_resharding: bool = False,
) -> GroupState:
    """Return a group's state. A revision whose Unix time is not in ``written`` counts as new."""

    def age(revision: int) -> float:
        return max(0.0, now - written.get(revision, now))

    # Consider only the shards whose oldest message has waited for at least STALLED_SECONDS. Otherwise the progress of
    # healthy members on their shards would hide a member that hangs.
    behind = [shard for shard in shards if age(shard.lag.oldest) >= STALLED_SECONDS]
    due = [shard for shard in behind if now - shard.retry_at >= STALLED_SECONDS]
    if is_paused:
        name = PAUSED
    elif not has_members:
        name = NO_MEMBER
    elif due and all(age(shard.committed) >= STALLED_SECONDS for shard in due):
        name = STALLED
    elif is_resharding:
        name = RESHARDING
    elif any(shard.is_retrying for shard in shards):
        name = RETRYING
    else:
        name = BEHIND if behind else OK
    oldest_seconds = max((age(shard.lag.oldest) for shard in shards if shard.lag.messages), default=None)
    return GroupState(name, sum(shard.lag.messages for shard in shards), oldest_seconds)


def dated_revisions(shards: Iterable[ShardBacklog]) -> list[int]:
    """Return the revisions whose times :func:`group_state` needs."""
    return sorted({revision for shard in shards for revision in (shard.lag.oldest, shard.committed)} - {0})


def shard_backlogs(records: Mapping[Shard, ShardRecord], lags: Mapping[Shard, Lag]) -> dict[str, list[ShardBacklog]]:
    """Return the shards with waiting messages, for each group in ``lags``."""
    found: dict[str, list[ShardBacklog]] = {shard.group: [] for shard in lags}
    for shard, lag in lags.items():
        progress, committed = records[shard]
        # Include a shard with a failing or running message even if the shard has no lag. Retention may have deleted the
        # message from the topic while the shard's owner still holds the message in memory.
        if lag.messages or progress.tries or progress.long_call is not None:
            retry_at = max(progress.due.values(), default=0.0)
            found[shard.group].append(ShardBacklog(lag, committed, bool(progress.tries), retry_at, progress.long_call))
    return found
