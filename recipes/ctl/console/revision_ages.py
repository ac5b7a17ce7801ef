"""The write times of revisions. Recipes store no timestamps, which would add a cost to every claim and lock."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence

from kvserver.limits import LOCATED_REVISIONS_MAX
from recipes.ctl.console.formatting import when
from recipes.ctl.console.request_context import RequestContext
from recipes.ctl.inventory.live.timeline import Span
from recipes.ctl.operations.undelete.revision_times import times_of


async def written_when(ctx: RequestContext, revisions: Sequence[int]) -> dict[int, Span | None]:
    """Return the write times of revisions, from the server or, if it records none, from the console's polling."""
    spans = {revision: ctx.monitor.timeline.when(revision) for revision in revisions}
    publish_result = await times_of(ctx.kv, revisions[:LOCATED_REVISIONS_MAX]) if revisions else {}
    for revision, bracket in publish_result.items():
        if bracket.HasField("later"):
            spans[revision] = Span(bracket.earlier.unix_ms / 1000 or None, bracket.later.unix_ms / 1000)
    return spans


async def ages(ctx: RequestContext, revisions: Iterable[int]) -> dict[int, str]:
    """Return the formatted ages of revisions."""
    spans = await written_when(ctx, list(revisions))
    return {revision: when(span, time.time()) for revision, span in spans.items()}
