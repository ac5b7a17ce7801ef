"""The worker processes of services, the handlers of each, and the problems of all their processes."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable

from recipes.ctl.console.pagination import paged
from recipes.ctl.console.recipe_alerts import elsewhere
from recipes.ctl.console.request_context import Page, RequestContext
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.ctl.inventory.workers import HandlerInfo, WorkerInfo, read_roster
from recipes.service.keys import PROCESSES

POOLS_MAX = 30
"""The maximum number of pools in the summary above the workers."""

PROBLEMS_MAX = 50
"""The maximum number of problems above the workers."""

_HANDLER_PAGES = {
    "task": ("/queues", "queue"),
    "subscription": ("/topics", "topic"),
    "broadcast": ("/topics", "topic"),
    "cron": ("/timetables", "job"),
}
"""By kind of handler: the page of its recipe, and the argument that names it."""


async def show(ctx: RequestContext) -> Page:
    """Show all workers, those of one service, or one worker with its handlers."""
    service = ctx.query.text("service")
    roster = await read_roster(ctx.recipes, service or None)
    workers = roster.workers
    follows = (ctx.below(f"{PROCESSES}{service}/" if service else PROCESSES),)
    if worker_id := ctx.query.text("worker"):
        worker = next((one for one in workers if one.id == worker_id), None)
        handlers, pager = paged(ctx, worker.handlers if worker else ())
        details = {
            "service": service,
            "worker_id": worker_id,
            "worker": worker,
            "handlers": [(handler, _link_to(ctx, handler)) for handler in handlers],
            "pager": pager,
        }
        return Page("worker.html", worker_id, details, follows)
    rows, pager = paged(ctx, workers)
    values = {
        "service": service,
        "workers": rows,
        "pager": pager,
        "pools": sorted(_running_by_pool(workers).items()),
        "pools_max": POOLS_MAX,
        "problems": roster.problems,
        "problems_max": PROBLEMS_MAX,
        "now": time.time(),
        "elsewhere": [] if workers else await elsewhere(ctx, RecipeKind.WORKERS),
    }
    return Page("workers.html", "Workers", values, follows)


def _running_by_pool(workers: Iterable[WorkerInfo]) -> Counter[tuple[str, str]]:
    """Count the workers that take new work, by service and pool. A pool whose workers all drain counts 0."""
    counts: Counter[tuple[str, str]] = Counter()
    for worker in workers:
        for pool in worker.pools:
            counts[worker.service, pool] += worker.state == "running"
    return counts


def _link_to(ctx: RequestContext, handler: HandlerInfo) -> str:
    path, argument = _HANDLER_PAGES.get(handler.kind, ("/locks", "lock"))
    return ctx.link(path) if handler.is_prefix else ctx.link(path, **{argument: handler.name})
