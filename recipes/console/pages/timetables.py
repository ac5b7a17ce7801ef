"""Jobs with a timetable, and how their last runs went."""

from __future__ import annotations

from recipes.console.applications import elsewhere
from recipes.console.visit import Page, Visit
from recipes.inventory.layout import RecipeKind
from recipes.inventory.timetables import runs, timetables


async def show(visit: Visit) -> Page:
    """Show all jobs, or the runs of one."""
    name = visit.query.text("job")
    follows = tuple(visit.below(root) for root in ("fires/", "fires.open/", "fires.claims/"))
    if not name:
        listed = await timetables(visit.recipes)
        others = [] if listed else await elsewhere(visit, RecipeKind.TIMETABLE)
        return Page("timetables.html", "Timetables", {"jobs": listed, "elsewhere": others}, follows)
    return Page("timetable.html", name, {"job": name, "runs": await runs(visit.recipes, name)}, follows)
