"""Services and their instances."""

from __future__ import annotations

from recipes._runtime.instance import Status
from recipes.ctl.console.formatting import visible
from recipes.ctl.console.pages.jobs import valid_arguments
from recipes.ctl.console.pagination import ROWS_MAX, paged
from recipes.ctl.console.recipe_alerts import elsewhere
from recipes.ctl.console.request_context import Done, Page, RequestContext
from recipes.ctl.console.urls import RequestError
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.ctl.inventory.reading.leases import lease_ttls
from recipes.ctl.inventory.services import instances, requested_statuses, services
from recipes.ctl.operations.instance_status import set_status
from recipes.discovery.keys import SERVICES, WORKERS


async def show(ctx: RequestContext) -> Page:
    """Show all services, or the instances of one."""
    name = ctx.query.text("service")
    if not name:
        listed = await services(ctx.recipes)
        others = [] if listed else await elsewhere(ctx, RecipeKind.SERVICE)
        rows, pager = paged(ctx, listed)
        values = {"services": rows, "pager": pager, "instances": sum(one.instances for one in listed)}
        return Page(
            "services.html", "Services", {**values, "elsewhere": others}, (ctx.below(SERVICES), ctx.below(WORKERS))
        )
    with valid_arguments():
        found = await instances(ctx.recipes, name)
    shown, pager = paged(ctx, found)
    prefix = f"{SERVICES}{name}/"
    requests = await requested_statuses(ctx.recipes, name)
    stopped = sorted(requests.keys() - {one.id for one in found})
    details = {
        "stopped": [(instance_id, requests[instance_id]) for instance_id in stopped[:ROWS_MAX]],
        "service": name,
        "prefix": prefix,
        "found": found,
        "shown": shown,
        "pager": pager,
        "lives": await lease_ttls(ctx.recipes, (one.lease_id for one in shown)),
    }
    return Page("service.html", name, details, (ctx.below(prefix), ctx.below(f"{WORKERS}{name}/")))


_DONE = {
    Status.UP: "accepts requests again",
    Status.DRAINING: "is draining: it finishes its requests in flight and gets no new ones",
    Status.DOWN: "is down: it gets no requests until you bring it back",
}


async def change(ctx: RequestContext) -> Page | Done:
    """Set an instance's status to up, draining or down."""
    name = ctx.query.text("service")
    instance_id = ctx.form.text("instance")
    try:
        status = Status(ctx.form.text("status"))
        has_complied = await set_status(ctx.recipes, name, instance_id, status)
    except ValueError as error:
        raise RequestError(str(error)) from None
    except LookupError as error:
        raise RequestError(f"{error.args[0]}.", 404) from None
    shown = visible(instance_id)
    address = ctx.link("/services", service=name)
    if not has_complied:
        return Done(f"{shown} did not confirm the request: it may be stalled.", address, has_failed=True)
    if status is Status.UP and await ctx.recipes.get(f"{SERVICES}{name}/{instance_id}") is None:
        return Done(f"{shown} is not running. If it starts again, it gets requests.", address)
    return Done(f"{shown} {_DONE[status]}.", address)
