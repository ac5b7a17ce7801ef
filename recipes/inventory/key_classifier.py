"""What a key is to a recipe, told by its shape alone. Pure.

Nothing in the store lists the namespaces. A namespace is whatever stands before a key that has the shape of a recipe's,
if it ends with a slash or another mark. Locks and configurations may have any key, so their names include it.
"""

from __future__ import annotations

import re
from enum import Enum
from typing import NamedTuple


class RecipeKind(Enum):
    """What applications keep; the value is what people call one, and several."""

    SERVICE = "service", "services"
    LOCK = "lock or election", "locks and elections"
    CONFIGURATION = "configuration", "configurations"
    QUEUE = "queue", "queues"
    POOL = "pool of workers", "pools of workers"
    TOPIC = "topic", "topics"
    TIMETABLE = "job with a timetable", "jobs with a timetable"
    PARTITIONS = "partitioned group", "partitioned groups"
    ONCE = "task that runs once", "tasks that run once"

    def counted(self, number: int) -> str:
        """Return a number with the noun.

        >>> RecipeKind.SERVICE.counted(3)
        '3 services'
        """
        return f"{number:,} {self.value[number != 1]}"


class KeyRole(NamedTuple):
    """Where a key belongs.

    Attributes:
        kind: To which recipe.
        namespace: In which namespace; "" for locks and configurations.
        name: To which queue, service, lock and so on.
        part: Which sort of its keys it is.
        rest: What tells it from the others of that sort.
    """

    kind: RecipeKind
    namespace: str
    name: str
    part: str
    rest: str


_TIME = r"\d{4}-\d\d-\d\dT[\d:]{8}Z"
_CONTENDER = r"[0-9a-f]{10,16}(?:-[^/]*)?"

_SHAPES = {
    "services": (RecipeKind.SERVICE, r"/(?P<instances>[^/]+)"),
    "queues": (
        RecipeKind.QUEUE,
        r"/ready/(?P<ready>\d{3}/\d{16}/[^/]+)|/delayed/(?P<delayed>\d{14}/\d{3}/[^/]+)|/dead/(?P<dead>\d{3}/[^/]+)"
        rf"|/claims/(?P<claims>[^/]+)|/waiting/(?P<waiting>{_CONTENDER})|/voided/(?P<voided>{_CONTENDER})"
        r"|/tries/(?P<tries>[^/]+)",
    ),
    "work": (RecipeKind.POOL, r"/workers/(?P<workers>[^/]+)"),
    "work.results": (RecipeKind.POOL, r"/(?P<results>[^/]+)"),
    "topics": (RecipeKind.TOPIC, r"/(?P<messages>[0-9a-f]{8}.*)"),
    "topics.floor": (RecipeKind.TOPIC, r"(?P<floor>)"),
    "topics.groups": (RecipeKind.TOPIC, r"/(?P<shards>[^/]+/shards/\d{1,9})|/(?P<lost>[^/]+)/lost"),
    "topics.buckets": (RecipeKind.TOPIC, r"/(?P<policy>policy)/live"),
    "topics.dead": (RecipeKind.TOPIC, r"/(?P<dead>[^/]+/.+)"),
    "fires": (RecipeKind.TIMETABLE, rf"/(?P<runs>{_TIME})"),
    "fires.claims": (RecipeKind.TIMETABLE, rf"/(?P<claims>{_TIME})"),
    "partitions": (RecipeKind.PARTITIONS, rf"/(?P<count>count)|/(?P<claims>(?:leader|claims/\d+)/{_CONTENDER})"),
    "once": (RecipeKind.ONCE, rf"/(?P<record>record)|/lock/(?P<claims>{_CONTENDER})"),
}
"""By root: what follows ``<root>/<name>``. The name of the group that matches is the key's part."""

BULK_PARTS = frozenset({"ready", "delayed", "dead", "tries", "results", "messages"})
"""Parts that can have any number of keys. They are counted instead of listed."""

_ROOT = re.compile(rf"({'|'.join(map(re.escape, _SHAPES))})/")
_BEHIND_ROOT = {
    root: (kind, re.compile(f"({'.+' if kind is RecipeKind.ONCE else '[^/]+'})(?:{shape})", re.ASCII))
    for root, (kind, shape) in _SHAPES.items()
}
_BEHIND_ANY_NAME = (
    (RecipeKind.CONFIGURATION, re.compile(r"@(?:refused/(?P<refused>.+)|(?P<marks>schema|staged|history/[^/]+))\Z")),
    (RecipeKind.LOCK, re.compile(rf"/(?P<contenders>(?:read/|write/|permits/)?{_CONTENDER})\Z")),
)
_DEEP_INSTANCE = re.compile(r"(.*?[\W_]|)services/([^/]+)/(.+)")
"""An instance whose id has slashes. Tried last: locks and namespaces may lie below ``services/`` too."""


def role_of(key: str) -> KeyRole | None:
    """Return where a key belongs, None if it has the shape of no recipe's.

    >>> role_of("eu/shop/queues/mail/dead/100/a1")[1:]
    ('eu/shop/', 'mail', 'dead', '100/a1')
    >>> role_of("shop/db/read/694d77aa9e38260f-a9")[1:]
    ('', 'shop/db', 'contenders', 'read/694d77aa9e38260f-a9')
    >>> role_of("network/eth0/workers/1"), role_of("queues/mail/readme")
    (None, None)
    """
    for root in _ROOT.finditer(key):
        namespace = key[: root.start()]
        kind, shape = _BEHIND_ROOT[root[1]]
        if not namespace[-1:].isalnum() and (found := shape.fullmatch(key, root.end())) and found.lastgroup:
            return KeyRole(kind, namespace, found[1], found.lastgroup, found[found.lastgroup])
    for kind, shape in _BEHIND_ANY_NAME:
        if (found := shape.search(key, 1)) and found.lastgroup:
            return KeyRole(kind, "", key[: found.start()], found.lastgroup, found[found.lastgroup])
    if "services/" in key and (found := _DEEP_INSTANCE.fullmatch(key)):
        return KeyRole(RecipeKind.SERVICE, found[1], found[2], "instances", found[3])
    return None


def roots_of(kind: RecipeKind) -> list[str]:
    """Return what the keys of a kind begin with, within their namespace."""
    return [f"{root}/" for root, (its_kind, _) in _SHAPES.items() if its_kind is kind]


def bulk_prefix(key: str) -> str | None:
    """Return the prefix of the backlog that a key belongs to, None if it belongs to none.

    >>> bulk_prefix("shop/queues/mail/dead/100/a1"), bulk_prefix("once/a/b/record"), bulk_prefix("services/web/1")
    ('shop/queues/mail/dead/', 'once/', None)
    """
    role = role_of(key)
    if role is not None and role.kind is RecipeKind.ONCE:
        return f"{role.namespace}once/"
    return key.removesuffix(role.rest) if role is not None and role.part in BULK_PARTS else None
