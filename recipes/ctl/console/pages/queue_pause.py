"""The form that pauses and resumes a queue."""

from __future__ import annotations

from recipes._runtime.arguments import plain_name
from recipes.ctl.console.formatting import readable
from recipes.ctl.console.pages.configurations import who
from recipes.ctl.console.request_context import Done, RequestContext
from recipes.ctl.console.urls import RequestError
from recipes.jobs.queue.pause import pause_queue, resume_queue
from recipes.jobs.queue.store import QueueStore


async def change(ctx: RequestContext) -> Done:
    """Pause or resume a queue. Either is undone by the other, so neither asks for confirmation."""
    try:
        name = plain_name("queue", ctx.query.text("queue"))
    except ValueError as error:
        raise RequestError(str(error)) from None
    address = ctx.link("/queues", queue=name)
    if ctx.form.text("do") == "pause":
        await pause_queue(QueueStore(ctx.recipes, name), who(ctx))
        return Done(f"Paused {readable(name)}.", address)
    if ctx.form.text("do") == "resume":
        await resume_queue(QueueStore(ctx.recipes, name))
        return Done(f"Resumed {readable(name)}.", address)
    raise RequestError("Missing or unknown action.")
