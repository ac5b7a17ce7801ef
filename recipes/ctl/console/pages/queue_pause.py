"""The form that pauses and resumes a queue."""

from __future__ import annotations

from recipes._runtime.arguments import plain_name
from recipes.ctl.console.confirmation import ask
from recipes.ctl.console.formatting import visible
from recipes.ctl.console.pages.configurations import who
from recipes.ctl.console.request_context import Done, Page, RequestContext
from recipes.ctl.console.urls import RequestError
from recipes.ctl.inventory.reading.names import is_unknown_queue
from recipes.jobs.queue.pause import pause_queue, resume_queue
from recipes.jobs.queue.store import QueueStore


async def change(ctx: RequestContext) -> Page | Done:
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
