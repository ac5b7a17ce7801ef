"""Cron job pages: jobs and their recent runs."""

from __future__ import annotations

from recipes.console.pagination import paged
from recipes.console.recipe_alerts import elsewhere
from recipes.console.request_context import Page, RequestContext
from recipes.inventory.cron_jobs import read_cron_jobs, runs
from recipes.inventory.key_classifier import RecipeKind
from recipes.jobs.cron.keys import OPEN_RUNS, RUN_CLAIMS, RUNS


async def show(ctx: RequestContext) -> Page:
    """Show all jobs, or the runs of one with the output of the chosen or latest run."""
    name = ctx.query.text("job")
    follows = tuple(ctx.below(root) for root in (RUNS, OPEN_RUNS, RUN_CLAIMS))
    if not name:
        listed, pager = paged(ctx, await read_cron_jobs(ctx.recipes))
        others = [] if listed else await elsewhere(ctx, RecipeKind.CRON)
        return Page("cron_jobs.html", "Cron jobs", {"jobs": listed, "pager": pager, "elsewhere": others}, follows)
    found, chosen = await runs(ctx.recipes, name), ctx.query.text("run")
    shown = next((run.report for run in found if run.report and chosen in ("", run.time)), None)
    return Page("cron_job.html", name, {"job": name, "runs": found, "shown": shown}, follows)
