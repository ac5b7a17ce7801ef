"""Services and their instances."""

from __future__ import annotations

from recipes._base.instance import Status
from recipes.console.formatting import readable
from recipes.console.pagination import paged
from recipes.console.recipe_alerts import elsewhere
from recipes.console.request_context import Done, Page, Visit
from recipes.console.urls import RequestError
from recipes.discovery.keys import SERVICES
from recipes.inventory.key_classifier import RecipeKind
from recipes.inventory.leases import lives_of
from recipes.inventory.services import ask_for, instances, services


async def show(visit: Visit) -> Page:
    """Show all services, or the instances of one."""
    name = visit.query.text("service")
    if not name:
        listed = await services(visit.recipes)
        others = [] if listed else await elsewhere(visit, RecipeKind.SERVICE)
        rows, pager = paged(visit, listed)
        values = {"services": rows, "pager": pager, "instances": sum(one.instances for one in listed)}
        return Page("services.html", "Services", {**values, "elsewhere": others}, (visit.below(SERVICES),))
    found = await instances(visit.recipes, name)
    shown, pager = paged(visit, found)
    details = {
        "service": name,
        "found": found,
        "shown": shown,
        "pager": pager,
        "lives": await lives_of(visit.recipes, (one.lease_id for one in shown)),
    }
    return Page("service.html", name, details, (visit.below(f"{SERVICES}{name}/"),))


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
