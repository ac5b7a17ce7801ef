"""Pages that show the holders and waiters of locks, elections, semaphores and read-write locks.

The keys come from the session's live catalog. Locks that other recipes use internally, such as a queue's idle
consumers, appear on those recipes' pages instead.
"""

from __future__ import annotations

from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes
from recipes.client.txn import CreateRevision, Delete, Get
from recipes.ctl.console.confirmation import ask
from recipes.ctl.console.formatting import visible
from recipes.ctl.console.pagination import paged
from recipes.ctl.console.request_context import Done, Page, RequestContext
from recipes.ctl.console.revision_ages import ages
from recipes.ctl.console.search import fold
from recipes.ctl.console.urls import RequestError
from recipes.ctl.inventory.catalog import Catalog
from recipes.ctl.inventory.lock_holders import LockState, lock_states
from recipes.ctl.inventory.locks import GETS_MAX, queues, read_queues
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.ctl.inventory.summaries import brief
from recipes.service.keys import LEADERS

POLL_SECONDS = 2.0
"""The polling interval for new locks."""

FOLLOWED_MAX = 20
"""The number of locks that are watched. The others are updated by polling."""


async def show(ctx: RequestContext) -> Page:
    """Show all held locks, or one lock with all its contenders."""
    name = ctx.query.text("lock")
    if name:
        states = await lock_states(ctx.recipes, await queues(ctx.recipes, f"{name}/"))
        held = next((state for state in states if state.name == name), LockState(name, "lock", (), ()))
        rows, pager = paged(ctx, (*held.holders, *held.waiters))
        values = {"held": held, "rows": rows, "pager": pager, "ages": await ages(ctx, (one.token for one in rows))}
        return Page("lock.html", name, values, (ctx.below(f"{name}/"),), every=POLL_SECONDS)
    live = await ctx.session.live.current()
    live.check()
    found = _find(live.catalog, ctx.namespace)
    sought = ctx.query.text("find")
    names = sorted(base for base in found if fold(sought) in fold(base))
    chosen, pager = paged(ctx, names)
    # A lock also waits for the locks nested under its name, so read those too, even if they are on another page.
    prefixes = tuple(f"{base}/" for base in chosen)
    keys = [key for base in found if f"{base}/".startswith(prefixes) for key in found[base]]
    states = await lock_states(ctx.recipes, await read_queues(ctx.recipes, keys))
    shown = [state for state in states if state.name in chosen]
    details = {
        "shown": shown,
        "pager": pager,
        "sought": sought,
        "any": bool(found),
        "is_looking": not live.tried.is_set(),
        "leaders_prefix": LEADERS,
    }
    follows = tuple(ctx.below(f"{held.name}/") for held in shown[:FOLLOWED_MAX])
    return Page("locks.html", "Locks and leaders", details, follows, every=POLL_SECONDS)


def _find(catalog: Catalog, namespace: str) -> dict[str, list[bytes]]:
    """Return the keys of all contenders in a namespace, by lock name."""
    found = {}
    for lock in catalog.all(RecipeKind.LOCK):
        if lock.name.startswith(namespace):
            name = lock.name.removeprefix(namespace)
            found[name] = [to_bytes(f"{name}/{rest}") for rest in lock.parts["contenders"]]
    return found


async def _remove_waiter(client: Client, name: str, key: bytes, token: int) -> tuple[str, bool]:
    """Remove a waiter unless it has acquired the lock. Return a message, and whether it was left in place."""
    while True:
        found = await queues(client, f"{name}/")
        holders = [one for state in await lock_states(client, found) for one in state.holders]
        if any((to_bytes(one.key), one.token) == (key, token) for one in holders):
            return "The waiter has acquired the lock meanwhile, so it was not removed.", True
        # Delete the waiter's key only if the contenders ahead of it still exist, which proves that it has not acquired
        # the lock.
        ahead = sorted((one.token, one.key) for queue in found for one in queue.contenders if one.token < token)
        stay = [CreateRevision(other) == created for created, other in ahead[-GETS_MAX:]]
        result = await client.txn(when=[CreateRevision(key) == token, *stay], then=[Delete(key)], otherwise=[Get(key)])
        if result.succeeded:
            return "The waiter was removed, and its process is notified.", False
        if not any(item.create_revision == token for item in result.range(0)):
            return "The waiter had already left.", False


async def change(ctx: RequestContext) -> Page | Done:
    """Force-release a lock, or remove a waiter."""
    key, token = ctx.form.raw("key"), ctx.form.number("token")
    name = ctx.query.text("lock")
    if not token or not key.startswith(to_bytes(name)):
        raise RequestError("Missing or invalid holder or waiter.")
    address = ctx.link("/locks", lock=to_bytes(name))
    item = await ctx.recipes.get(key)
    owner = "a process that has left"
    if item is not None and item.create_revision == token:
        owner = f"{brief(item.value) or 'an unnamed process'} (token {token})"
    if "waits" in ctx.form:
        consequence = f"The waiter is {owner}. It is notified that it lost its place."
        if question := ask(ctx, f"Remove a waiter of {visible(name)}?", consequence, button="Remove waiter"):
            return question
        text, stays = await _remove_waiter(ctx.recipes, name, key, token)
        return Done(text, address, has_failed=stays)
    question = ask(
        ctx,
        f"Force-release {visible(name)}?",
        f"The holder is {owner}. It is notified that it lost the lock, and the next waiter acquires it. Work in "
        "progress may continue briefly: only writes guarded by its fencing token are rejected.",
        button="Force release",
        name=name,
    )
    if question is not None:
        return question
    taken = await ctx.recipes.txn(when=[CreateRevision(key) == token], then=[Delete(key)])
    text = f"Released {visible(name)}." if taken else f"{visible(name)} was already released."
    return Done(text, address)
