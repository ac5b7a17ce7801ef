"""Services and their instances."""

from __future__ import annotations

from recipes.console.addresses import RequestError
from recipes.console.applications import elsewhere
from recipes.console.visit import Done, Page, Visit
from recipes.console.wording import readable
from recipes.formats import ROOT
from recipes.instance import Status
from recipes.inventory.layout import RecipeKind
from recipes.inventory.leases import lives_of
from recipes.inventory.services import ask_for, instances, services

ROWS_MAX = 100
"""Instances that a page shows; for these it is asked how long they live."""


async def show(visit: Visit) -> Page:
    """Show all services, or the instances of one."""
    name = visit.query.text("service")
    if not name:
        listed = await services(visit.recipes)
        others = [] if listed else await elsewhere(visit, RecipeKind.SERVICE)
        return Page("services.html", "Services", {"services": listed, "elsewhere": others}, (visit.below(ROOT),))
    found = await instances(visit.recipes, name)
    start = visit.query.number("from")
    shown = found[start : start + ROWS_MAX]
    details = {
        "service": name,
        "found": found,
        "shown": shown,
        "start": start,
        "lives": await lives_of(visit.recipes, (one.lease_id for one in shown)),
    }
    return Page("service.html", name, details, (visit.below(f"{ROOT}{name}/"),))


_DONE = {
    Status.UP: "takes calls again",
    Status.DRAINING: "finishes the calls that it has, and gets no new ones",
    Status.DOWN: "is out: it gets no calls until you bring it back, or until it starts anew",
}


async def change(visit: Visit) -> Page | Done:
    """Ask an instance to take no more calls, or to take them again."""
    name, instance_id = visit.query.text("service"), visit.form.text("instance")
    try:
        status = Status(visit.form.text("status"))
        does_so = await ask_for(visit.recipes, name, instance_id, status)
    except ValueError as error:
        raise RequestError(str(error)) from None
    except LookupError as error:
        raise RequestError(f"{error.args[0]}.", 404) from None
    shown = readable(instance_id)
    text = f"{shown} {_DONE[status]}." if does_so else f"{shown} does not listen: its library is too old for that."
    return Done(text, visit.link("/services", service=name))
