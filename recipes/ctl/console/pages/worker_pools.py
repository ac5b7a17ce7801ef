"""Worker pool pages: workers and job progress."""

from __future__ import annotations

from recipes.ctl.console.pages.jobs import valid_arguments
from recipes.ctl.console.pagination import paged
from recipes.ctl.console.recipe_alerts import elsewhere
from recipes.ctl.console.request_context import Page, RequestContext
from recipes.ctl.console.revision_ages import ages
from recipes.ctl.inventory.backlogs.queues import inboxes, pool_names
from recipes.ctl.inventory.backlogs.worker_pools import read_pool
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.jobs.queue.keys import queue_base
from recipes.jobs.queue.status import read_counts
from recipes.jobs.queue.store import QueueStore
from recipes.jobs.work.keys import POOLS, RESULTS


async def show(ctx: RequestContext) -> Page:
    """Show all pools, or one with its workers and jobs."""
    name, client = ctx.query.text("pool"), ctx.recipes
    if not name:
        follows = (ctx.below(POOLS), ctx.below(RESULTS))
        names, pager = paged(ctx, await pool_names(client))
        listed = [(await read_pool(client, name), await read_counts(QueueStore(client, name))) for name in names]
        others = [] if listed else await elsewhere(ctx, RecipeKind.POOL)
        return Page(
            "pools.html", "Work recipe", {"pools": listed, "pager": pager, "elsewhere": others}, follows, every=5.0
        )
    with valid_arguments():
        pool = await read_pool(client, name)
    workers, pager = paged(ctx, list(pool.workers))
    by_worker = {worker: [job for job in pool.jobs if job.worker == worker] for worker in workers}
    details = {
        "pager": pager,
        "pool": pool,
        "counts": await read_counts(QueueStore(client, name)),
        "ages": await ages(ctx, (job.fencing_token for jobs in by_worker.values() for job in jobs)),
        "by_worker": by_worker,
        "inboxes": await inboxes(client, name),
    }
    return Page("pool.html", name, details, (ctx.below(f"{POOLS}{name}/"), ctx.below(queue_base(name))), every=5.0)
