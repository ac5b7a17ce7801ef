"""Queue pages: item counts, claims, dead letters, and the form that pauses a queue."""

from __future__ import annotations

import asyncio
import time

from recipes._runtime.arguments import plain_name
from recipes.ctl.console.confirmation import SEEN, ask, is_confirmed
from recipes.ctl.console.formatting import many, visible
from recipes.ctl.console.pages.configurations import who
from recipes.ctl.console.pages.jobs import valid_arguments, with_previews
from recipes.ctl.console.pagination import cursor_pager, paged
from recipes.ctl.console.recipe_alerts import elsewhere
from recipes.ctl.console.request_context import Done, Page, RequestContext
from recipes.ctl.console.revision_ages import ages
from recipes.ctl.console.urls import RequestError
from recipes.ctl.inventory.alerts.queue_causes import causes, last_error, retrying
from recipes.ctl.inventory.backlogs.jobs import read_job
from recipes.ctl.inventory.backlogs.queues import claims, queue_names
from recipes.ctl.inventory.live.queue_activity import read_states
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.ctl.inventory.reading.leases import lease_ttls
from recipes.ctl.inventory.reading.names import is_unknown_queue
from recipes.ctl.inventory.summaries import brief
from recipes.ctl.operations.jobs import discard_dead, retry_dead, run_retries_now
from recipes.jobs.queue.keys import DEAD, QUEUES
from recipes.jobs.queue.listing import read_page
from recipes.jobs.queue.pause import pause_queue, resume_queue
from recipes.jobs.queue.queue import DEAD_ITEMS_MAX
from recipes.jobs.queue.store import QueueStore


async def show(ctx: RequestContext) -> Page:
    """Show all queues, or one queue with its claims, dead letters, and the form that pauses a queue."""
    name = ctx.query.text("queue")
    if not name:
        names, pager = paged(ctx, await queue_names(ctx.recipes))
        states = await read_states(ctx.recipes, names)
        listed = {
            "queues": [(name, state, list(causes(name, state))) for name, state in states.items()],
            "retrying": retrying,
            "last_error": last_error,
            "now": time.time(),
            "pager": pager,
            "elsewhere": [] if states else await elsewhere(ctx, RecipeKind.QUEUE),
        }
        return Page("queues.html", "Queues", listed, (ctx.below(QUEUES),), every=5.0)
    with valid_arguments():
        return await _show_queue(ctx, QueueStore(ctx.recipes, name))


async def _show_queue(ctx: RequestContext, store: QueueStore) -> Page:
    name = store.name
    after = ctx.query.text("after")
    states, dead, claimed = await asyncio.gather(
        read_states(ctx.recipes, [name]),
        read_page(store, state="dead", after=after, limit=DEAD_ITEMS_MAX),
        claims(ctx.recipes, name),
    )
    # If this page has become empty, show the first page instead.
    if after and not dead.jobs:
        after = ""
        dead = await read_page(store, state="dead", limit=DEAD_ITEMS_MAX)
    if name not in states:
        raise RequestError(f"You may read only a part of queue {visible(name)}.")
    state = states[name]
    details = {
        "pager": cursor_pager(ctx, len(dead.jobs), state.counts.dead, dead.cursor, is_first=not after),
        "after": after,
        "queue": name,
        "state": state,
        "counts": state.counts,
        "causes": [cause for cause in causes(name, state) if cause.name != "paused"],
        "retrying": retrying(state),
        "last_error": last_error(state),
        "dead": [(job.stored.to_item(), shown, job.dead_at) for job, shown in await with_previews(dead.jobs)],
        "claimed": claimed,
        "ages": await ages(ctx, (claim.revision for claim in claimed)),
        "lives": await lease_ttls(ctx.recipes, (claim.lease_id for claim in claimed)),
    }
    return Page("queue.html", name, details, (ctx.below(store.base),), every=5.0)


async def change(ctx: RequestContext) -> Page | Done:
    """Retry or drop dead letters, or run the waiting retries now."""
    name = ctx.query.text("queue")
    form = ctx.form
    with valid_arguments():
        store = QueueStore(ctx.recipes, name)
    after = ctx.query.text("after")
    address = ctx.link("/queues", queue=name, after=after, **{"from": ctx.query.text("from")})
    if "run" in form:
        count = await run_retries_now(store)
        return Done(f"{many(count, 'retry is', 'retries are')} due now in {visible(name)}.", address)
    if "retry" in form:
        item = form.text("retry")
        count = await retry_dead(store, [item] if item else [])
        return Done(f"{many(count, 'item')} requeued in {visible(name)}.", address, has_failed=not count)
    wanted = form.text("drop")
    # Drop only the dead letters up to revision `until`, at which the confirmation page was shown. Do not ask again when
    # a new dead letter arrives, because on a busy queue the user might never get past the confirmation.
    dead = await ctx.recipes.range(store.base + DEAD, prefix=True, count_only=True)
    to_type = "" if wanted else name
    until = form.number(SEEN) if is_confirmed(ctx, to_type) else dead.revision
    consequence = "It is deleted permanently." if wanted else f"This deletes {many(dead.count, 'item')} permanently."
    with valid_arguments():
        if wanted and (job := await read_job(ctx.recipes, name, wanted)) is not None:
            consequence += f" Its value is: {brief(job.stored.item.value)}"
    question = ask(
        ctx,
        f"Drop the item {visible(wanted)} of {visible(name)}?"
        if wanted
        else f"Drop all dead letters of {visible(name)}?",
        consequence,
        button="Drop it" if wanted else "Drop them",
        name=to_type,
        seen=str(until),
    )
    if question is not None:
        return question
    count = await discard_dead(store, wanted, until=until)
    return Done(f"{many(count, 'item')} dropped.", address, has_failed=not count)


async def pause_or_resume(ctx: RequestContext) -> Page | Done:
    """Pause or resume a queue. Both are easy to undo, so only an unknown queue needs a confirmation."""
    try:
        name = plain_name("queue", ctx.query.text("queue"))
    except ValueError as error:
        raise RequestError(str(error)) from None
    address = ctx.link("/queues", queue=name)
    if ctx.form.text("do") == "pause":
        question = f"Pause {visible(name)}, which has no items and no consumers?"
        consequence = "Check the name and the namespace. A queue that gets this name later starts paused."
        if await is_unknown_queue(ctx.recipes, name) and (
            page := ask(ctx, question, consequence, button="Pause anyway")
        ):
            return page
        await pause_queue(QueueStore(ctx.recipes, name), who(ctx))
        return Done(f"Paused {visible(name)}.", address)
    if ctx.form.text("do") == "resume":
        await resume_queue(QueueStore(ctx.recipes, name))
        return Done(f"Resumed {visible(name)}.", address)
    raise RequestError("Missing or unknown action.")
