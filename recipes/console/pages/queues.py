"""Queue pages: item counts, claims and dead letters."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping

from recipes.console import values
from recipes.console.confirmation import ask
from recipes.console.formatting import many, readable
from recipes.console.pagination import cursor_pager, paged
from recipes.console.recipe_alerts import elsewhere
from recipes.console.request_context import Done, Page, RequestContext
from recipes.console.revision_ages import ages
from recipes.errors import NotHeldError
from recipes.inventory.key_classifier import RecipeKind
from recipes.inventory.leases import lease_ttls
from recipes.inventory.queue_workers import without_worker
from recipes.inventory.queues import claims, dead_letters, queue_names, read_queues
from recipes.jobs.queue.keys import QUEUES, queue_base
from recipes.jobs.queue.pause import old_consumers
from recipes.jobs.queue.queue import Queue
from recipes.jobs.queue.status import QueueCounts, read_counts
from recipes.jobs.queue.store import QueueStore


async def show(ctx: RequestContext) -> Page:
    """Show all queues, or one queue with its claims and dead letters."""
    name = ctx.query.text("queue")
    if not name:
        names, pager = paged(ctx, await queue_names(ctx.recipes))
        queues = await read_queues(ctx.recipes, names)
        listed = {
            "queues": list(queues.items()),
            "now": time.time(),
            "without_worker": await _without_worker(ctx, queues),
            "pager": pager,
            "elsewhere": [] if queues else await elsewhere(ctx, RecipeKind.QUEUE),
        }
        return Page("queues.html", "Queues", listed, (ctx.below(QUEUES),), every=5.0)
    after = ctx.query.text("after")
    counts, (dead, last), claimed = await asyncio.gather(
        read_counts(QueueStore(ctx.recipes, name)), dead_letters(ctx.recipes, name, after), claims(ctx.recipes, name)
    )
    if after and not dead:  # the page has become empty
        after = ""
        dead, last = await dead_letters(ctx.recipes, name)
    details = {
        "pager": cursor_pager(ctx, len(dead), counts.dead, last, is_first=not after),
        "after": after,
        "queue": name,
        "counts": counts,
        "has_no_worker": bool(await _without_worker(ctx, {name: counts})),
        "old_consumers": await old_consumers(QueueStore(ctx.recipes, name)) if counts.pause else "",
        "dead": [(item, values.brief(item.value), dead_at) for item, dead_at in dead],
        "claimed": claimed,
        "ages": await ages(ctx, (claim.revision for claim in claimed)),
        "lives": await lease_ttls(ctx.recipes, (claim.lease_id for claim in claimed)),
    }
    return Page("queue.html", name, details, (ctx.below(queue_base(name)),), every=5.0)


async def _without_worker(ctx: RequestContext, queues: Mapping[str, QueueCounts]) -> set[str]:
    """Return the queues among these that have no worker, as the overview's alerts judge it."""
    unattended = {
        name for name, counts in queues.items() if counts.queued and not (counts.running or counts.idle_consumers)
    }
    if not unattended:
        return set()
    live = await ctx.session.live.current()
    found = () if live.problem else without_worker(live.catalog, time.time())
    return unattended.intersection(queue.name for queue in found if queue.namespace == ctx.namespace)


async def change(ctx: RequestContext) -> Page | Done:
    """Retry or drop dead letters."""
    name = ctx.query.text("queue")
    form = ctx.form
    queue = Queue(ctx.recipes, name)
    after = ctx.query.text("after")
    address = ctx.link("/queues", queue=name, after=after, **{"from": ctx.query.text("from")})
    if "retry" in form:
        item = form.text("retry")
        count = await queue.retry(*([item] if item else []))
        return Done(f"{many(count, 'item')} requeued in {readable(name)}.", address)
    wanted = form.text("drop")
    question = ask(
        ctx,
        "Drop this item?" if wanted else f"Drop all dead letters of {readable(name)}?",
        "It is deleted permanently." if wanted else "They are deleted permanently.",
        button="Drop it" if wanted else "Drop them",
        name="" if wanted else name,
    )
    if question is not None:
        return question
    count = 0
    while letters := (await dead_letters(ctx.recipes, name, after if wanted else ""))[0]:
        for letter in [letter for letter, _ in letters if wanted in ("", letter.id)]:
            try:
                await queue.discard(letter)
                count += 1
            except NotHeldError:
                continue  # already retried or dropped by another client
        if wanted:
            break
    return Done(f"{many(count, 'item')} dropped.", address)
