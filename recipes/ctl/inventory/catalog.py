"""An index of the recipe keys in all namespaces, grouped by resource. No I/O; the caller passes the time.

Items, messages, results and dead letters are not indexed: a change only marks their resource as stale, and the live
catalog recounts them. Recipes store no timestamps, so each indexed key carries the time when it was first seen, either
here or by a member that records revision times.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from typing import NamedTuple

from kvserver.proto import kv_pb2
from recipes.client.key_ranges import to_text
from recipes.ctl.inventory.backlogs.backlog import Backlog
from recipes.ctl.inventory.reading.key_classifier import BULK_PARTS, KeyRole, RecipeKind, role_of
from recipes.formats import Native
from recipes.locks.keys import queue_of

READ_PARTS = frozenset(
    {
        "instances",
        "contenders",
        "shards",
        "begin",
        "lost",
        "policy",
        "count",
        "runs",
        "declared",
        "processes",
        "handlers",
        "problems",
    }
)
"""The parts whose value or lease is needed."""

EMPTY_SECONDS = {RecipeKind.SERVICE: 86_400.0, RecipeKind.QUEUE: 3600.0}
"""How long empty resources are remembered. A service whose instances have all died leaves no key."""

COUNTED_KINDS = (RecipeKind.QUEUE, RecipeKind.POOL, RecipeKind.TOPIC, RecipeKind.SCHEDULES)
"""The kinds that have a backlog."""

_NO_BACKLOG = Backlog(is_empty=True)


class KnownKey(NamedTuple):
    """An indexed key.

    Attributes:
        revision: The create revision.
        at: The Unix time when it was first seen.
        text: An instance's status, or the value of a record in :data:`READ_PARTS`.
        mod_revision: The revision of the last write.
    """

    revision: int
    at: float
    text: str
    mod_revision: int


@dataclass(slots=True, eq=False)
class Resource:
    """One queue, service, lock or other use of a recipe.

    Attributes:
        kind: The recipe.
        namespace: The namespace, or "" for locks and configurations.
        name: The resource's name.
        parts: Its keys by ``part`` and ``rest`` (:class:`~recipes.ctl.inventory.reading.key_classifier.KeyRole`), in
            creation order.
        released_at: When a key was last deleted; for a lock, when it was last released.
        consumer_seen_at: When a queue's consumer last gave up a claim or its place in the wait list.
        succeeded_revision: A lower bound on the revision at which a queue's job last succeeded, or 0 if none was seen.
        backlog: The latest count of its bulk parts.
        is_stale: Whether the backlog may have changed since that count.
        recount_at: The earliest monotonic time of the next count.
        is_inbox: Whether this is a queue named ``<pool>@<worker>`` whose pool has been seen.
    """

    kind: RecipeKind
    namespace: str
    name: str
    parts: defaultdict[str, dict[str, KnownKey]] = field(default_factory=lambda: defaultdict(dict))
    released_at: float = 0.0
    consumer_seen_at: float = 0.0
    succeeded_revision: int = 0
    backlog: Backlog = field(default_factory=lambda: _NO_BACKLOG)
    is_stale: bool = False
    recount_at: float = 0.0
    is_inbox: bool = False

    @property
    def is_empty(self) -> bool:
        """Whether the resource has no keys left."""
        return self.backlog.is_empty and not self.is_stale and not any(self.parts.values())

    @property
    def is_inner(self) -> bool:
        """Whether this belongs to another resource: a worker's inbox, or a consumer group's partitioner."""
        return self.is_inbox or ("@" in self.name and self.kind is RecipeKind.PARTITIONS)


class Catalog:
    """All resources, by kind, namespace and name."""

    def __init__(self) -> None:
        self._resources: dict[RecipeKind, dict[tuple[str, str], Resource]] = {kind: {} for kind in RecipeKind}

    def all(self, kind: RecipeKind) -> list[Resource]:
        """Return the resources of a kind, sorted by namespace and name, including remembered empty ones."""
        return sorted(self._resources[kind].values(), key=attrgetter("namespace", "name"))

    def find(self, kind: RecipeKind, namespace: str, name: str) -> Resource | None:
        """Return a resource, or None if it is unknown."""
        return self._resources[kind].get((namespace, name))

    def namespaces(self, kind: RecipeKind, name: str | None = None) -> Counter[str]:
        """Count the resources of a kind per namespace, optionally only those with the given name."""
        return Counter(one.namespace for one in self.all(kind) if name in (None, one.name) and not one.is_empty)

    def put(self, role: KeyRole, kv: kv_pb2.KeyValue, now: float) -> None:
        """Record a written key."""
        text = _text_of(role, kv) if role.part in READ_PARTS else ""
        if text is None:
            self.delete(role, now)
            return
        resource = self.find(role.kind, role.namespace, role.name)
        if resource is None:
            resource = Resource(role.kind, role.namespace, role.name)
            self._resources[role.kind][role.namespace, role.name] = resource
            self._mark_inboxes(resource)
        resource.is_stale = role.kind in COUNTED_KINDS
        if role.part in BULK_PARTS:
            return
        keys = resource.parts[role.part]
        known = keys.get(role.rest)
        keys[role.rest] = KnownKey(kv.create_revision, now if known is None else known.at, text, kv.mod_revision)

    def _mark_inboxes(self, new: Resource) -> None:
        """Mark the queues that are inboxes of a pool's workers. Without a pool, ``mail@eu`` is an ordinary queue."""
        if new.kind is RecipeKind.QUEUE and "@" in new.name:
            new.is_inbox = self.find(RecipeKind.POOL, new.namespace, new.name.partition("@")[0]) is not None
        elif new.kind is RecipeKind.POOL:
            for queue in self._resources[RecipeKind.QUEUE].values():
                queue.is_inbox |= queue.namespace == new.namespace and queue.name.startswith(f"{new.name}@")

    def delete(self, role: KeyRole, now: float, acked: int = 0) -> None:
        """Record a deleted key. ``acked`` is the revision if the deletion has acknowledged a job."""
        resource = self.find(role.kind, role.namespace, role.name)
        if resource is None:
            return
        resource.is_stale = role.kind in COUNTED_KINDS
        resource.succeeded_revision = acked or resource.succeeded_revision
        if role.rest not in (keys := resource.parts[role.part]):
            return
        if role.kind is not RecipeKind.LOCK or role.rest == next(iter(keys)):
            resource.released_at = now
        if role.kind is RecipeKind.QUEUE and role.part in ("claims", "waiting"):
            resource.consumer_seen_at = now
        del keys[role.rest]
        self._drop_if_empty(resource)

    def stale(self, now: float) -> list[Resource]:
        """Return the resources whose backlog needs a recount."""
        counted = (one for kind in COUNTED_KINDS for one in self._resources[kind].values())
        return [one for one in counted if one.is_stale or one.backlog.valid_until <= now]

    def counted(self, resource: Resource, backlog: Backlog, now: float) -> None:
        """Store a new count."""
        resource.backlog = backlog
        resource.released_at = now
        self._drop_if_empty(resource)

    def _drop_if_empty(self, resource: Resource) -> None:
        if resource.kind not in EMPTY_SECONDS and resource.is_empty:
            del self._resources[resource.kind][resource.namespace, resource.name]

    def replace(self, listing: Iterable[kv_pb2.KeyValue], now: float, written: Mapping[int, float]) -> None:
        """Replace the contents with a full listing. Known keys keep their age.

        Args:
            listing: The keys. One key per backlog is enough.
            now: The current time.
            written: The known write times of revisions. They are ignored for locks, because a holder's key dates from
                when it started waiting.
        """
        in_order = sorted(listing, key=attrgetter("create_revision"))
        listed = {role: kv for kv in in_order if (role := role_of(to_text(kv.key))) is not None}
        for resource in [one for kind in RecipeKind for one in self.all(kind)]:
            resource.is_stale = resource.kind in COUNTED_KINDS
            for part, keys in resource.parts.items():
                for rest, known in list(keys.items()):
                    role = KeyRole(resource.kind, resource.namespace, resource.name, part, rest)
                    if role not in listed or listed[role].create_revision != known.revision:
                        self.delete(role, now)
        for role, kv in listed.items():
            self.put(role, kv, now if role.kind is RecipeKind.LOCK else written.get(kv.create_revision, now))

    def forget(self, now: float) -> None:
        """Drop resources that have been empty for longer than :data:`EMPTY_SECONDS`."""
        for kind, seconds in EMPTY_SECONDS.items():
            for resource in self.all(kind):
                if resource.is_empty and now - resource.released_at > seconds:
                    del self._resources[kind][resource.namespace, resource.name]


def _text_of(role: KeyRole, kv: kv_pb2.KeyValue) -> str | None:
    """Return the text to store for a key, or None if the key only resembles a recipe key."""
    if role.kind is RecipeKind.LOCK:
        return None if queue_of(kv.key, kv.lease) is None else ""
    if role.kind is RecipeKind.SERVICE:
        try:
            return Native().decode(role.name, role.rest, kv.value).status.value
        except ValueError:
            return None
    # Keep only a run's owner and state, and drop its traceback or its program's output.
    if role.part == "runs":
        return " ".join(kv.value.decode(errors="replace").split(" ", 3)[:3])
    return kv.value.decode(errors="replace")
