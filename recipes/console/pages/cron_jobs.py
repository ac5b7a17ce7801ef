"""Jobs with a timetable, and how their last runs went."""

from __future__ import annotations

from recipes.console.pagination import paged
from recipes.console.recipe_alerts import elsewhere
from recipes.console.request_context import Page, Visit
from recipes.inventory.cron_jobs import runs, timetables
from recipes.inventory.key_classifier import RecipeKind
from recipes.jobs.cron.keys import OPEN_RUNS, RUN_CLAIMS, RUNS


async def show(visit: Visit) -> Page:
    """Show all jobs, or the runs of one with the output of the chosen or latest run."""
    name = visit.query.text("job")
    follows = tuple(visit.below(root) for root in (RUNS, OPEN_RUNS, RUN_CLAIMS))
    if not name:
        listed, pager = paged(visit, await timetables(visit.recipes))
        others = [] if listed else await elsewhere(visit, RecipeKind.TIMETABLE)
        return Page("timetables.html", "Timetables", {"jobs": listed, "pager": pager, "elsewhere": others}, follows)
    found, chosen = await runs(visit.recipes, name), visit.query.text("run")
    shown = next((run.report for run in found if run.report and chosen in ("", run.time)), None)
    return Page("timetable.html", name, {"job": name, "runs": found, "shown": shown}, follows)
