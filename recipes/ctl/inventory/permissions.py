"""The key permissions that each recipe needs, so that roles can be set up without knowing key layouts.

``kvctl role grant-recipe app lock jobs/`` grants what :func:`permissions` returns. A name that ends in ``/`` covers all
names with that prefix, with the weakest access that the recipe has on any of the keys in that range.
"""

from __future__ import annotations

from kvserver.proto.conventions import prefix_end
from recipes.client.auth import Access, Permission
from recipes.client.key_ranges import to_bytes
from recipes.config.keys import HISTORY, READERS, REFUSED, SCHEMA, STAGED
from recipes.discovery.keys import SERVICES, WORKERS
from recipes.jobs.cron.keys import BEAT_ENTRIES, CRON_WORKERS, LAST_RUN, OPEN_RUNS, RUN_CLAIMS, RUNS, SCHEDULES
from recipes.jobs.once.keys import ONCE
from recipes.jobs.queue.keys import HOOK_QUEUE, QUEUES, hook_base, queue_base
from recipes.jobs.schedules.keys import schedules_base
from recipes.jobs.work.keys import POOLS, inboxes_range, results_prefix
from recipes.primitives.keys import GROUPS, LIMIT_WINDOWS, PARTITIONS, RATE_LIMITS, partitioner_base
from recipes.pubsub.keys import TopicKeys
from recipes.service.keys import HANDLER_LISTS, PROCESSES, SCHEDULERS

READ: Access = "read"
ALL: Access = "readwrite"


_TOPIC = TopicKeys("{}")
_HOOK = hook_base("{}")

RECIPES: dict[str, tuple[tuple[Access, str], ...]] = {
    "lock": ((ALL, "{}/"),),
    "election": ((ALL, "{}/"),),
    "rwlock": ((ALL, "{}/"),),
    "semaphore": ((ALL, "{}/"),),
    "barrier": ((ALL, "{}"),),
    "doublebarrier": ((ALL, "{}/"),),
    "latch": ((ALL, "{}/"),),
    "counter": ((ALL, "{}"), (ALL, "{}/")),
    "cache": ((READ, "{}/"),),
    "once": ((ALL, ONCE + "{}/"),),
    "cron": tuple(
        (ALL, pattern)
        for pattern in (
            RUNS + "{}/",
            LAST_RUN + "{}",
            OPEN_RUNS + "{}/",
            RUN_CLAIMS + "{}/",
            CRON_WORKERS + "{}/",
            SCHEDULES + "{}/",
        )
    ),
    "celery-beat": ((ALL, BEAT_ENTRIES + "{}/"),),
    "queue": ((ALL, queue_base("{}")), (ALL, _HOOK), (ALL, schedules_base("{}"))),
    "work": tuple(
        (ALL, pattern)
        for pattern in (queue_base("{}"), inboxes_range("{}")[0], POOLS + "{}/", results_prefix("{}"), _HOOK)
    ),
    "topic": (
        *((ALL, pattern) for pattern in (_TOPIC.messages, _TOPIC.floor, _TOPIC.buckets, _TOPIC.groups)),
        *((ALL, pattern) for pattern in _TOPIC.dead_letters()),
        (ALL, PARTITIONS + _TOPIC.partitioner("")),
        (ALL, _TOPIC.receipts),
        (ALL, QUEUES + HOOK_QUEUE + _TOPIC.partitioner("")),
    ),
    "service": tuple((ALL, root + "{}/") for root in (SERVICES, WORKERS, PROCESSES, HANDLER_LISTS, SCHEDULERS)),
    "discovery": ((READ, SERVICES + "{}/"),),
    "group": ((ALL, GROUPS + "{}/"),),
    "partitioner": ((ALL, partitioner_base("{}")),),
    "ratelimiter": ((ALL, RATE_LIMITS + "{}/"),),
    "limit": ((ALL, LIMIT_WINDOWS + "{}/"),),
    "config": (
        (READ, "{}"),
        (READ, "{}/"),
        (READ, "{}" + STAGED),
        (READ, "{}" + HISTORY),
        (ALL, "{}" + SCHEMA),
        (ALL, "{}" + REFUSED),
        (ALL, "{}" + READERS),
    ),
    "config-editor": ((ALL, "{}"), (ALL, "{}/"), (ALL, "{}@")),
}
"""By recipe: access and key pattern, where ``{}`` is the name. A pattern that ends in ``/`` or ``@`` is a prefix."""


def permissions(recipe: str, name: str, *, namespace: str | bytes = "") -> tuple[Permission, ...]:
    """Return the permissions that a role needs for a recipe.

    >>> permissions("lock", "jobs/nightly")
    (Permission(access='readwrite', key=b'jobs/nightly/', range_end=b'jobs/nightly0'),)

    Args:
        recipe: One of :data:`RECIPES`.
        name: The name that the application uses. A name that ends in ``/`` covers all names with that prefix.
            For ``config``, a prefix gives only read access.
        namespace: The namespace of the application's client.

    Raises:
        ValueError: The recipe is unknown, or the name is empty.
    """
    if recipe not in RECIPES:
        raise ValueError(f"unknown recipe {recipe!r}: expected one of {', '.join(RECIPES)}")
    if not name:
        raise ValueError("the name is empty: give the name that the application uses, or a prefix that ends in /")
    is_prefix = name.endswith("/")
    granted: dict[tuple[bytes, bytes], Access] = {}
    for access, pattern in RECIPES[recipe]:
        before, after = pattern.split("{}")
        # Skip a pattern that ends in "@" if the name is a prefix. The "@" cannot be appended to a prefix, and a range
        # without the "@" would cover the keys of another recipe, such as a partitioner.
        if is_prefix and after == "@":
            continue
        key = to_bytes(namespace) + to_bytes(before + name + ("" if is_prefix else after))
        # Look at the end of the pattern and not of the key, because the name itself may end in "@".
        end = prefix_end(key) if is_prefix or after.endswith(("/", "@")) else b""
        # If the name is a prefix, several patterns can give the same range. Keep read-only access then, because write
        # access to the range would include keys that must stay read-only.
        if granted.get((key, end)) != READ:
            granted[key, end] = access
    return tuple(Permission(access, key, end) for (key, end), access in granted.items())
