"""Classifies a key by recipe, using only its pattern. No I/O.

The store has no list of namespaces. A namespace is whatever precedes a recipe key, provided that it does not end in a
letter or digit. Locks and configurations can have any key, so their names include the namespace.
"""

from __future__ import annotations

import re
from enum import Enum
from typing import NamedTuple

from recipes._core.quantities import many
from recipes.config.keys import CONFIG_PATTERN
from recipes.discovery.keys import SERVICE_PATTERNS, SERVICES
from recipes.jobs.cron.keys import CRON_PATTERNS
from recipes.jobs.once.keys import ONCE, ONCE_PATTERNS
from recipes.jobs.queue.keys import QUEUE_PATTERNS
from recipes.jobs.schedules.keys import SCHEDULE_PATTERNS
from recipes.jobs.work.keys import POOL_PATTERNS
from recipes.locks.keys import LOCK_PATTERN
from recipes.primitives.keys import PARTITIONER_PATTERNS
from recipes.pubsub.keys import TOPIC_PATTERNS
from recipes.service.keys import RUNTIME_PATTERNS


class RecipeKind(Enum):
    """A kind of recipe. The value holds its singular and plural display names."""

    SERVICE = "service", "services"
    WORKERS = "service with workers", "services with workers"
    LOCK = "lock or election", "locks and elections"
    CONFIGURATION = "configuration", "configurations"
    QUEUE = "queue", "queues"
    POOL = "worker pool", "worker pools"
    TOPIC = "topic", "topics"
    CRON = "cron job", "cron jobs"
    SCHEDULES = "task with stored schedules", "tasks with stored schedules"
    PARTITIONS = "partitioned group", "partitioned groups"
    ONCE = "run-once task", "run-once tasks"

    def counted(self, number: int) -> str:
        """Format a count with the display name.

        >>> RecipeKind.SERVICE.counted(3)
        '3 services'
        """
        return many(number, *self.value)


class KeyRole(NamedTuple):
    """The classification of a key.

    Attributes:
        kind: The recipe.
        namespace: The namespace, or "" for locks and configurations.
        name: The name of the queue, service, lock and so on.
        part: The type of key within the recipe.
        rest: The suffix that identifies the key within its part.
    """

    kind: RecipeKind
    namespace: str
    name: str
    part: str
    rest: str


_SHAPES = {
    root: (kind, pattern)
    for kind, patterns in (
        (RecipeKind.SERVICE, SERVICE_PATTERNS),
        (RecipeKind.WORKERS, RUNTIME_PATTERNS),
        (RecipeKind.QUEUE, QUEUE_PATTERNS),
        (RecipeKind.POOL, POOL_PATTERNS),
        (RecipeKind.TOPIC, TOPIC_PATTERNS),
        (RecipeKind.CRON, CRON_PATTERNS),
        (RecipeKind.SCHEDULES, SCHEDULE_PATTERNS),
        (RecipeKind.PARTITIONS, PARTITIONER_PATTERNS),
        (RecipeKind.ONCE, ONCE_PATTERNS),
    )
    for root, pattern in patterns.items()
}
"""By root: the pattern that follows ``<root><name>``. The name of the matching group is the key's part."""

BULK_PARTS = frozenset({"ready", "delayed", "dead", "tries", "results", "messages", "schedules", "due"})
"""Parts that can have any number of keys. They are counted instead of listed."""

_ROOT = re.compile("|".join(map(re.escape, _SHAPES)))
_BEHIND_ROOT = {
    root: (kind, re.compile(f"({'.+' if kind is RecipeKind.ONCE else '[^/]+'})(?:{shape})", re.ASCII))
    for root, (kind, shape) in _SHAPES.items()
}
_BEHIND_ANY_NAME = (
    (RecipeKind.CONFIGURATION, re.compile(CONFIG_PATTERN)),
    (RecipeKind.LOCK, re.compile(LOCK_PATTERN)),
)
_DEEP_INSTANCE = re.compile(rf"(.*?[\W_]|){SERVICES}([^/]+)/(.+)")
"""An instance whose ID contains slashes. Tried last, because locks and namespaces can also be under ``services/``."""


def role_of(key: str) -> KeyRole | None:
    """Classify a key, or return None if it matches no recipe.

    >>> role_of("eu/shop/queues/mail/dead/100/a1")[1:]
    ('eu/shop/', 'mail', 'dead', '100/a1')
    >>> role_of("shop/db/read/694d77aa9e38260f-a9")[1:]
    ('', 'shop/db', 'contenders', 'read/694d77aa9e38260f-a9')
    >>> role_of("network/eth0/workers/1"), role_of("queues/mail/readme")
    (None, None)
    """
    for root in _ROOT.finditer(key):
        namespace = key[: root.start()]
        kind, shape = _BEHIND_ROOT[root[0]]
        if not namespace[-1:].isalnum() and (found := shape.fullmatch(key, root.end())) and found.lastgroup:
            return KeyRole(kind, namespace, found[1], found.lastgroup, found[found.lastgroup])
    for kind, shape in _BEHIND_ANY_NAME:
        if (found := shape.search(key, 1)) and found.lastgroup:
            return KeyRole(kind, "", key[: found.start()], found.lastgroup, found[found.lastgroup])
    if SERVICES in key and (found := _DEEP_INSTANCE.fullmatch(key)):
        return KeyRole(RecipeKind.SERVICE, found[1], found[2], "instances", found[3])
    return None


def roots_of(kind: RecipeKind) -> list[str]:
    """Return the key roots of a kind, relative to the namespace."""
    return [root for root, (its_kind, _) in _SHAPES.items() if its_kind is kind]


def bulk_prefix(key: str) -> str | None:
    """Return the prefix of the backlog that a key belongs to, or None.

    >>> bulk_prefix("shop/queues/mail/dead/100/a1"), bulk_prefix("once/a/b/record"), bulk_prefix("services/web/1")
    ('shop/queues/mail/dead/', 'once/', None)
    """
    role = role_of(key)
    if role is not None and role.kind is RecipeKind.ONCE:
        return role.namespace + ONCE
    return key.removesuffix(role.rest) if role is not None and role.part in BULK_PARTS else None
