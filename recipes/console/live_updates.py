"""Pages that somebody looks at, rendered again when what they show has changed.

One watch a page and change: it ends with the first event, the page is read anew, and the next watch begins behind that.
So a page costs the cluster the same whether its keys change once a minute or ten thousand times a second.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack

from recipes.client.lease_clock import now
from recipes.client.retry import Retry, is_outage
from recipes.client.types import Json
from recipes.client.watcher import Watcher
from recipes.console.rendering import Rendered, render
from recipes.console.request_context import Page, ShowPage, Visit
from recipes.errors import ClientError, CompactedError, RecipeError

logger = logging.getLogger("recipes.console.live")

PAUSE_SECONDS, PAUSE_SECONDS_MAX = 0.25, 1.5
"""Between two renderings of a page: the longer, the more work it is."""

AWAY = "the cluster is unreachable"

PAUSE_FACTOR = 4
"""How much longer than the rendering itself the pause is."""


async def follow(
    show: ShowPage, visit: Visit, digest: str, *, needs_cluster: bool = True
) -> AsyncGenerator[dict[str, Json]]:
    """Yield what changes on a page: ``regions`` by name with their new content, or ``problem`` when it cannot be read.

    Args:
        show: The page.
        visit: Who looks, at what.
        digest: That of the page as the browser has it.
        needs_cluster: False for a page that follows no keys, and reports an outage itself.
    """
    silence = visit.monitor.silence if needs_cluster else asyncio.Event()
    shown: dict[str, str] = {}
    in_trouble = False
    retry = Retry(logger, f"the page {visit.path}")
    while True:
        began = now()
        try:
            # What comes after this revision wakes the page, whether the reading that follows has seen it or not.
            since = (await visit.kv.maintenance.status()).revision + 1 if needs_cluster else 0
            page = await show(visit)
        except (RecipeError, LookupError, ValueError) as error:
            yield {"problem": _problem(error)}
            in_trouble = True
            await retry.backoff()
            continue
        silence.clear()  # somebody answers again, before the monitor has noticed
        rendered = render(page, visit)
        changes = _changes(rendered, shown, digest)
        if changes or in_trouble:
            yield {"regions": changes}
        shown, digest, in_trouble = rendered.regions, "", False
        retry.reset()
        took = now() - began
        await asyncio.sleep(min(PAUSE_SECONDS_MAX, max(PAUSE_SECONDS, took * PAUSE_FACTOR)))
        await _changed(visit, page, since, silence)
        if silence.is_set():
            yield {"problem": AWAY}
            in_trouble = True


def _problem(error: Exception) -> str:
    if is_outage(error):
        return AWAY
    return error.message if isinstance(error, ClientError) else str(error)


def _changes(rendered: Rendered, shown: dict[str, str], digest: str) -> dict[str, Json]:
    if rendered.digest == digest:
        return {}
    return {name: content for name, content in rendered.regions.items() if shown.get(name) != content}


async def _changed(visit: Visit, page: Page, since: int, silence: asyncio.Event) -> None:
    """Wait until something on a page may have changed from a revision on."""
    waiting: list[asyncio.Task[object]] = [
        asyncio.create_task(asyncio.sleep(page.every)),
        asyncio.create_task(silence.wait()),
    ]
    async with AsyncExitStack() as stack:
        for followed in page.follows:
            watcher = visit.kv.watch(followed.key, prefix=followed.prefix, start_revision=since)
            stack.callback(watcher.close)
            waiting.append(asyncio.create_task(_first_event(watcher)))
        try:
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in waiting:
                task.cancel()
            await asyncio.wait(waiting)


async def _first_event(watcher: Watcher) -> None:
    try:
        await anext(watcher)
    except CompactedError:
        pass  # something changed, whatever it was
    except ClientError as error:
        logger.debug("a page is not told of changes, and read anew now and then: %s", error)
        await asyncio.Event().wait()
