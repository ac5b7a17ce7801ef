"""Locks, elections, semaphores and read-write locks: who holds, and who waits.

The visitor's survey knows their keys. What recipes use inside, such as the queue of consumers that wait for work, is
left out: it shows on the pages of those recipes.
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
from recipes.console.request_context import Done, Page, Visit
from recipes.console.revision_ages import ages
from recipes.console.urls import RequestError
from recipes.inventory.catalog import Catalog
from recipes.inventory.key_classifier import RecipeKind
from recipes.inventory.locks import GETS_MAX, Contender, Queue, queues, read_queues
from recipes.locks.keys import PERMITS, READERS, SIZE, WRITERS
from recipes.locks.rwlock import holding

LOOK_SECONDS = 2.0
"""How often it is looked for new ones."""

FOLLOWED_MAX = 20
"""So many locks show their changes at once, the others when it is looked again."""

READ, WRITE, SEMAPHORE = f"/{READERS}", f"/{WRITERS}", f"/{PERMITS}"
"""Behind the names of read-write locks and semaphores."""


@dataclass(frozen=True, slots=True)
class Held:
    """Something that one or several hold, while others wait.

    Attributes:
        name: Its name.
        kind: ``lock``, which may be an election, ``read-write lock`` or ``semaphore``.
        holders: Who holds it.
        waiters: Who waits, in their order.
    """

    name: str
    kind: str
    holders: tuple[Contender, ...]
    waiters: tuple[Contender, ...]


async def show(visit: Visit) -> Page:
    """Show everything that is held, or one thing with all who want it."""
    name = visit.query.text("lock")
    if name:
        (held,) = await _held(visit.recipes, await queues(visit.recipes, f"{name}/")) or [Held(name, "lock", (), ())]
        rows, pager = paged(visit, (*held.holders, *held.waiters))
        values = {"held": held, "rows": rows, "pager": pager, "ages": await ages(visit, (one.token for one in rows))}
        return Page("lock.html", name, values, (visit.below(f"{name}/"),), every=LOOK_SECONDS)
    survey = await visit.visitor.survey.current()
    survey.check()
    found = _find(survey.catalog, visit.namespace)
    sought = visit.query.text("find")
    names = sorted(base for base in found if sought in base)
    chosen, pager = paged(visit, names)
    keys = [key for base in chosen for key in found[base]]
    shown = await _held(visit.recipes, await read_queues(visit.recipes, keys))
    details = {
        "shown": shown,
        "pager": pager,
        "sought": sought,
        "any": bool(found),
        "is_looking": not survey.tried.is_set(),
    }
    follows = tuple(visit.below(f"{held.name}/") for held in shown[:FOLLOWED_MAX])
    return Page("locks.html", "Locks", details, follows, every=LOOK_SECONDS)


def _find(catalog: Catalog, namespace: str) -> dict[str, list[bytes]]:
    """Return the keys of all contenders in a namespace, by the name of what they want."""
    found = {}
    for lock in catalog.all(RecipeKind.LOCK):
        if lock.name.startswith(namespace):
            name = lock.name.removeprefix(namespace)
            found[name] = [to_bytes(f"{name}/{rest}") for rest in lock.parts["contenders"]]
    return found


def _base(name: str) -> tuple[str, str]:
    """Return what the name of a queue belongs to, and its kind.

    >>> _base("db/read"), _base("api/permits"), _base("jobs/nightly")
    (('db', 'read-write lock'), ('api', 'semaphore'), ('jobs/nightly', 'lock'))
    """
    for ending, kind in ((READ, "read-write lock"), (WRITE, "read-write lock"), (SEMAPHORE, "semaphore")):
        if name.endswith(ending):
            return name.removesuffix(ending), kind
    return name, "lock"


async def _held(client: Client, found: Sequence[Queue]) -> list[Held]:
    """Return what some queues belong to, each with its holders."""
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


def _joined(name: str, parts: Sequence[Queue], sizes: Mapping[str, int]) -> Held:
    kind = _base(parts[0].name)[1]
    everybody = sorted((one for part in parts for one in part.contenders), key=lambda one: one.token)
    if kind == "read-write lock":
        writers = to_bytes(f"{name}{WRITE}/")
        count = holding([to_bytes(one.key).startswith(writers) for one in everybody])
    else:
        count = sizes.get(name, 1)
    return Held(name, kind, tuple(everybody[:count]), tuple(everybody[count:]))


async def change(visit: Visit) -> Page | Done:
    """Take a lock from who holds it, or a place from who waits."""
    key, token = visit.form.raw("key"), visit.form.number("token")
    name = visit.query.text("lock")
    if not token or not key.startswith(to_bytes(name)):
        raise RequestError("Nothing says whose place is to be taken away.")
    if "waits" in visit.form:
        gone = await visit.recipes.txn(when=[CreateRevision(key) == token], then=[Delete(key)])
        text = "It waits no longer, and its program is told." if gone else "It did not wait any more."
        return Done(text, visit.link("/locks", lock=to_bytes(name)))
    question = ask(
        visit,
        f"Take {readable(name)} away?",
        "Whoever has it is told that it is lost, and the next in line gets it. What is under way may go on for a "
        "moment: only what it writes under its token is refused.",
        button="Take it away",
        name=name,
    )
    if question is not None:
        return question
    taken = await visit.recipes.txn(when=[CreateRevision(key) == token], then=[Delete(key)])
    text = f"{readable(name)} is taken away." if taken else f"{readable(name)}: that place was given up already."
    return Done(text, visit.link("/locks", lock=to_bytes(name)))
