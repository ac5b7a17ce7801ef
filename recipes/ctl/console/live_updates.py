"""Live updates: open pages are re-rendered when their data changes.

Each watch ends at its first event; the page is then read again and a new watch starts from there. The load on the
cluster is therefore bounded, even if the keys change ten thousand times per second.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack

from recipes._runtime.lifecycle import first_of
from recipes._runtime.loggers import get_logger
from recipes.client.lease_clock import now
from recipes.client.retry import Retry, is_outage
from recipes.client.types import Json
from recipes.client.watcher import Watcher
from recipes.ctl.console.error_pages import requires_sign_in
from recipes.ctl.console.rendering import Rendered, render
from recipes.ctl.console.request_context import Page, RequestContext, ShowPage
from recipes.ctl.console.urls import RequestError
from recipes.errors import ClientError, CompactedError, RecipeError

logger = get_logger(__name__)

DELAY_SECONDS = 0.25
DELAY_SECONDS_MAX = 1.5
"""The bounds of the delay between two renders of a page."""

UNREACHABLE = "the cluster is unreachable"

DELAY_FACTOR = 4
"""The delay as a multiple of the render time."""


async def follow(
    show: ShowPage, ctx: RequestContext, digest: str, *, needs_cluster: bool = True
) -> AsyncGenerator[dict[str, Json]]:
    """Yield a page's updates: ``regions`` with the new content by name, or ``problem`` if it cannot be read.

    Args:
        show: The page's view function.
        ctx: The request for the page.
        digest: The digest of the browser's copy.
        needs_cluster: False for a page that watches no keys and reports outages itself.
    """
    outage = ctx.monitor.outage if needs_cluster else asyncio.Event()
    shown: dict[str, str] = {}
    in_trouble = False
    retry = Retry(logger, f"the page {ctx.path}")
    while True:
        began = now()
        was_in_doubt = ctx.monitor.in_doubt.is_set()
        try:
            # Get the revision before reading the page. Any later change then triggers another render, whether or not
            # the read saw it.
            since = (await ctx.kv.maintenance.status()).revision + 1 if needs_cluster else 0
            page = await show(ctx)
        except (RecipeError, RequestError, LookupError, ValueError) as error:
            yield {"problem": _problem(error)}
            in_trouble = True
            await retry.backoff()
            continue
        # Clear the outage: the read has succeeded, so the cluster is reachable again even if the monitor has not
        # noticed yet.
        outage.clear()
        rendered = render(page, ctx)
        changes = _changes(rendered, shown, digest)
        if changes or in_trouble:
            yield {"regions": changes}
        shown = rendered.regions
        digest = ""
        in_trouble = False
        retry.reset()
        took = now() - began
        await asyncio.sleep(min(DELAY_SECONDS_MAX, max(DELAY_SECONDS, took * DELAY_FACTOR)))
        # Choose the event that ends the wait early. A page with `needs_cluster=False` displays the cluster's health, so
        # refresh that page as soon as `in_doubt` signals a possible loss of the leader. If `in_doubt` was already set,
        # or for any other page, only an outage ends the wait early.
        alarm = outage if needs_cluster or was_in_doubt else ctx.monitor.in_doubt
        await _changed(ctx, page, since, alarm)
        if outage.is_set():
            yield {"problem": UNREACHABLE}
            in_trouble = True


def _problem(error: Exception) -> str:
    if is_outage(error):
        return UNREACHABLE
    if requires_sign_in(error):
        return "reload it to sign in"
    return error.message if isinstance(error, ClientError) else str(error)


def _changes(rendered: Rendered, shown: dict[str, str], digest: str) -> dict[str, Json]:
    if rendered.digest == digest:
        return {}
    return {name: content for name, content in rendered.regions.items() if shown.get(name) != content}


async def _changed(ctx: RequestContext, page: Page, since: int, alarm: asyncio.Event) -> None:
    """Wait until a page's data may have changed at or after a revision, or until ``alarm`` is set."""
    watchers = []
    async with AsyncExitStack() as stack:
        for followed in page.follows:
            watcher = ctx.kv.watch(followed.key, prefix=followed.prefix, start_revision=since)
            stack.callback(watcher.close)
            watchers.append(watcher)
        await first_of(asyncio.sleep(page.every), alarm.wait(), *map(_first_event, watchers))


async def _first_event(watcher: Watcher) -> None:
    try:
        await anext(watcher)
    except CompactedError:
        # Events may have been missed, so treat the compaction as a change.
        pass
    except ClientError as error:
        logger.debug("cannot watch a page's keys, falling back to polling: %s", error)
        await asyncio.Event().wait()
