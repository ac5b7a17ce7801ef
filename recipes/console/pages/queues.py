"""Work queues: what waits, who works on what, and what was given up."""

from __future__ import annotations

import asyncio

from recipes.console import values
from recipes.console.confirmation import ask
from recipes.console.formatting import many, readable
from recipes.console.pagination import cursor_pager, paged
from recipes.console.recipe_alerts import elsewhere
from recipes.console.request_context import Done, Page, Visit
from recipes.console.revision_ages import ages
from recipes.errors import NotHeldError
from recipes.inventory.key_classifier import RecipeKind
from recipes.inventory.leases import lives_of
from recipes.inventory.queues import claims, dead_letters, queue_names, read_counts
from recipes.jobs.queue.keys import QUEUES, queue_base
from recipes.jobs.queue.queue import Queue


async def show(visit: Visit) -> Page:
    """Show all queues, or one with what it gave up."""
    name = visit.query.text("queue")
    if not name:
        names, pager = paged(visit, await queue_names(visit.recipes))
        listed = [(name, await read_counts(visit.recipes, name)) for name in names]
        others = [] if listed else await elsewhere(visit, RecipeKind.QUEUE)
        return Page(
            "queues.html", "Queues", {"queues": listed, "pager": pager, "elsewhere": others}, (visit.below(QUEUES),)
        )
    after = visit.query.text("after")
    counts, (dead, last), claimed = await asyncio.gather(
        read_counts(visit.recipes, name), dead_letters(visit.recipes, name, after), claims(visit.recipes, name)
    )
    if after and not dead:  # the page has become empty
        after = ""
        dead, last = await dead_letters(visit.recipes, name)
    details = {
        "pager": cursor_pager(visit, len(dead), counts.failed, last, is_first=not after),
        "after": after,
        "queue": name,
        "counts": counts,
        "dead": [(item, values.brief(item.value), dead_at) for item, dead_at in dead],
        "claimed": claimed,
        "ages": await ages(visit, (claim.revision for claim in claimed)),
        "lives": await lives_of(visit.recipes, (claim.lease_id for claim in claimed)),
    }
    return Page("queue.html", name, details, (visit.below(queue_base(name)),), every=5.0)


async def change(visit: Visit) -> Page | Done:
    """Put failed items back, or drop them."""
    name, form = visit.query.text("queue"), visit.form
    queue = Queue(visit.recipes, name)
    after = visit.query.text("after")
    address = visit.link("/queues", queue=name, after=after, **{"from": visit.query.text("from")})
    if "retry" in form:
        item = form.text("retry")
        count = await queue.retry(*([item] if item else []))
        return Done(f"{many(count, 'item')} put back into {readable(name)}.", address)
    wanted = form.text("drop")
    question = ask(
        visit,
        "Drop this item?" if wanted else f"Drop all failed items of {readable(name)}?",
        "It is deleted for good." if wanted else "They are deleted for good.",
        button="Drop it" if wanted else "Drop them",
        name="" if wanted else name,
    )
    if question is not None:
        return question
    count = 0
    while letters := (await dead_letters(visit.recipes, name, after if wanted else ""))[0]:
        for letter in [letter for letter, _ in letters if wanted in ("", letter.id)]:
            try:
                await queue.discard(letter)
                count += 1
            except NotHeldError:
                continue  # somebody else was faster
        if wanted:
            break
    return Done(f"{many(count, 'item')} dropped.", address)
