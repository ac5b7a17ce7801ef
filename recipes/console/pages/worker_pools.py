"""Pools of workers, and how far their jobs are."""

from __future__ import annotations

from recipes.console.pagination import paged
from recipes.console.recipe_alerts import elsewhere
from recipes.console.request_context import Page, Visit
from recipes.console.revision_ages import ages
from recipes.inventory.key_classifier import RecipeKind
from recipes.inventory.queues import inboxes, pool_names, read_counts
from recipes.inventory.worker_pools import read_pool
from recipes.jobs.queue.keys import queue_base
from recipes.jobs.work.keys import POOLS, RESULTS


async def show(visit: Visit) -> Page:
    """Show all pools, or one with its workers and jobs."""
    name, client = visit.query.text("pool"), visit.recipes
    if not name:
        follows = (visit.below(POOLS), visit.below(RESULTS))
        names, pager = paged(visit, await pool_names(client))
        listed = [(await read_pool(client, name), await read_counts(client, name)) for name in names]
        others = [] if listed else await elsewhere(visit, RecipeKind.POOL)
        return Page("pools.html", "Work", {"pools": listed, "pager": pager, "elsewhere": others}, follows, every=5.0)
    pool = await read_pool(client, name)
    workers, pager = paged(visit, list(pool.workers))
    by_worker = {worker: [job for job in pool.jobs if job.worker == worker] for worker in workers}
    details = {
        "pager": pager,
        "pool": pool,
        "counts": await read_counts(client, name),
        "ages": await ages(visit, (job.fencing_token for jobs in by_worker.values() for job in jobs)),
        "by_worker": by_worker,
        "inboxes": await inboxes(client, name),
    }
    return Page("pool.html", name, details, (visit.below(f"{POOLS}{name}/"), visit.below(queue_base(name))), every=5.0)
