"""Cron job pages: jobs and stored schedules, their recent runs, and the action that runs one now."""

from __future__ import annotations

import asyncio

from recipes.ctl.console.confirmation import ask
from recipes.ctl.console.formatting import readable
from recipes.ctl.console.pagination import paged
from recipes.ctl.console.recipe_alerts import elsewhere
from recipes.ctl.console.request_context import Done, Page, RequestContext
from recipes.ctl.inventory.cron.cron_jobs import cron_names, read_cron_jobs, runs
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.ctl.operations.cron_trigger import trigger
from recipes.jobs.cron.keys import OPEN_RUNS, RUN_CLAIMS, RUNS, SCHEDULES
from recipes.jobs.schedules.keys import STORED_SCHEDULES

TRIGGER_SECONDS = 10.0
"""How long the action waits for a worker to start the run."""


async def show(ctx: RequestContext) -> Page:
    """Show all jobs, or the runs of one with the output or the traceback of the chosen or latest run."""
    name = ctx.query.text("job")
    # Do not watch the workers' keys, because every worker that starts would cause a render. The periodic refresh picks
    # them up.
    follows = tuple(ctx.below(root) for root in (RUNS, OPEN_RUNS, RUN_CLAIMS, SCHEDULES, STORED_SCHEDULES))
    if not name:
        task = ctx.query.text("task")
        names = [one for one in await cron_names(ctx.recipes) if not task or one.startswith(f"{task}/")]
        shown_names, pager = paged(ctx, names)
        listed = await read_cron_jobs(ctx.recipes, shown_names)
        others = [] if listed else await elsewhere(ctx, RecipeKind.CRON) or await elsewhere(ctx, RecipeKind.SCHEDULES)
        details = {"jobs": listed, "task": task, "pager": pager, "elsewhere": others}
        return Page("cron_jobs.html", "Cron jobs", details, follows, every=5.0)
    jobs, found = await asyncio.gather(read_cron_jobs(ctx.recipes, [name]), runs(ctx.recipes, name))
    chosen = ctx.query.text("run")
    shown = next((run for run in found if (run.report or run.error) and chosen in ("", run.time)), None)
    values = {"name": name, "job": jobs[0] if jobs else None, "runs": found, "shown": shown}
    return Page("cron_job.html", name, values, follows, every=5.0)


async def change(ctx: RequestContext) -> Page | Done:
    """Run a job now."""
    name = ctx.query.text("job")
    question = ask(ctx, f"Run {readable(name)} now?", "It runs once. Its schedule is unchanged.", button="Run it")
    if question is not None:
        return question
    message = readable((await trigger(ctx.recipes, name, TRIGGER_SECONDS)).message)
    return Done(f"The {message}.", ctx.link("/timetables", job=name))
