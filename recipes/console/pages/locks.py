"""Pages that show the holders and waiters of locks, elections, semaphores and read-write locks.

The keys come from the session's live catalog. Locks that other recipes use internally, such as a queue's idle
consumers, appear on those recipes' pages instead.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes
from recipes.client.txn import CreateRevision, Delete, Get
from recipes.console.confirmation import ask
from recipes.console.formatting import readable
from recipes.console.pagination import paged
from recipes.console.request_context import Done, Page, RequestContext
from recipes.console.revision_ages import ages
from recipes.console.urls import RequestError
from recipes.inventory.catalog import Catalog
from recipes.inventory.key_classifier import RecipeKind
from recipes.inventory.locks import GETS_MAX, Contender, Queue, queues, read_queues
from recipes.locks.keys import PERMITS, READERS, SIZE, WRITERS
from recipes.locks.rwlock import holding

POLL_SECONDS = 2.0
"""The polling interval for new locks."""

FOLLOWED_MAX = 20
"""The number of locks that are watched. The others are updated by polling."""

READ, WRITE, SEMAPHORE = f"/{READERS}", f"/{WRITERS}", f"/{PERMITS}"
"""Suffixes of the wait queues of read-write locks and semaphores."""


@dataclass(frozen=True, slots=True)
class LockState:
    """The holders and waiters of a lock.

    Attributes:
        name: The lock's name.
        kind: ``lock`` (which includes elections), ``read-write lock`` or ``semaphore``.
        holders: The holders.
        waiters: The waiters, in queue order.
    """

    name: str
    kind: str
    holders: tuple[Contender, ...]
    waiters: tuple[Contender, ...]


async def show(ctx: RequestContext) -> Page:
    """Show all held locks, or one lock with all its contenders."""
    name = ctx.query.text("lock")
    if name:
        (held,) = await _held(ctx.recipes, await queues(ctx.recipes, f"{name}/")) or [LockState(name, "lock", (), ())]
        rows, pager = paged(ctx, (*held.holders, *held.waiters))
        values = {"held": held, "rows": rows, "pager": pager, "ages": await ages(ctx, (one.token for one in rows))}
        return Page("lock.html", name, values, (ctx.below(f"{name}/"),), every=POLL_SECONDS)
    live = await ctx.session.live.current()
    live.check()
    found = _find(live.catalog, ctx.namespace)
    sought = ctx.query.text("find")
    names = sorted(base for base in found if sought in base)
    chosen, pager = paged(ctx, names)
    keys = [key for base in chosen for key in found[base]]
    shown = await _held(ctx.recipes, await read_queues(ctx.recipes, keys))
    details = {
        "shown": shown,
        "pager": pager,
        "sought": sought,
        "any": bool(found),
        "is_looking": not live.tried.is_set(),
    }
    follows = tuple(ctx.below(f"{held.name}/") for held in shown[:FOLLOWED_MAX])
    return Page("locks.html", "Locks", details, follows, every=POLL_SECONDS)


def _find(catalog: Catalog, namespace: str) -> dict[str, list[bytes]]:
    """Return the keys of all contenders in a namespace, by lock name."""
    found = {}
    for lock in catalog.all(RecipeKind.LOCK):
        if lock.name.startswith(namespace):
            name = lock.name.removeprefix(namespace)
            found[name] = [to_bytes(f"{name}/{rest}") for rest in lock.parts["contenders"]]
    return found


def _base(name: str) -> tuple[str, str]:
    """Return the name and kind of the lock that a wait queue belongs to.

    >>> _base("db/read"), _base("api/permits"), _base("jobs/nightly")
    (('db', 'read-write lock'), ('api', 'semaphore'), ('jobs/nightly', 'lock'))
    """
    for ending, kind in ((READ, "read-write lock"), (WRITE, "read-write lock"), (SEMAPHORE, "semaphore")):
        if name.endswith(ending):
            return name.removesuffix(ending), kind
    return name, "lock"


async def _held(client: Client, found: Sequence[Queue]) -> list[LockState]:
    """Group wait queues by lock and determine the holders."""
    names = [queue.name.removesuffix(SEMAPHORE) for queue in found if queue.name.endswith(SEMAPHORE)]
    sizes: dict[str, int] = {}
    for start in range(0, len(names), GETS_MAX):
        part = names[start : start + GETS_MAX]
        result = await client.txn(then=[Get(f"{name}/{SIZE}") for name in part])
        for place, name in enumerate(part):
            size = result.range(place).first
            sizes[name] = int(size.text) if size is not None and size.text.isdecimal() else 1
    by_name: dict[str, list[Queue]] = {}
    for queue in found:
        by_name.setdefault(_base(queue.name)[0], []).append(queue)
    return [_joined(name, parts, sizes) for name, parts in by_name.items()]


def _joined(name: str, parts: Sequence[Queue], sizes: Mapping[str, int]) -> LockState:
    kind = _base(parts[0].name)[1]
    everybody = sorted((one for part in parts for one in part.contenders), key=lambda one: one.token)
    if kind == "read-write lock":
        writers = to_bytes(f"{name}{WRITE}/")
        count = holding([to_bytes(one.key).startswith(writers) for one in everybody])
    else:
        count = sizes.get(name, 1)
    return LockState(name, kind, tuple(everybody[:count]), tuple(everybody[count:]))


async def change(ctx: RequestContext) -> Page | Done:
    """Force-release a lock, or remove a waiter."""
    key, token = ctx.form.raw("key"), ctx.form.number("token")
    name = ctx.query.text("lock")
    if not token or not key.startswith(to_bytes(name)):
        raise RequestError("Missing or invalid holder or waiter.")
    if "waits" in ctx.form:
        gone = await ctx.recipes.txn(when=[CreateRevision(key) == token], then=[Delete(key)])
        text = "The waiter was removed, and its process is notified." if gone else "The waiter had already left."
        return Done(text, ctx.link("/locks", lock=to_bytes(name)))
    question = ask(
        ctx,
        f"Force-release {readable(name)}?",
        "The holder is notified that it lost the lock, and the next waiter acquires it. Work in progress may "
        "continue briefly: only writes guarded by its fencing token are rejected.",
        button="Force release",
        name=name,
    )
    if question is not None:
        return question
    taken = await ctx.recipes.txn(when=[CreateRevision(key) == token], then=[Delete(key)])
    text = f"Released {readable(name)}." if taken else f"{readable(name)} was already released."
    return Done(text, ctx.link("/locks", lock=to_bytes(name)))
