"""When revisions were written, for pages. Recipes write no times: that would cost each claim and each lock."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence

from kvserver.limits import LOCATED_REVISIONS_MAX
from recipes.console.formatting import when
from recipes.console.request_context import Visit
from recipes.inventory.timeline import Span
from recipes.inventory.undelete.revision_times import times_of


async def written_when(visit: Visit, revisions: Sequence[int]) -> dict[int, Span | None]:
    """Return when revisions were written: as the member says, or where it keeps no times, as the console saw it."""
    spans = {revision: visit.monitor.timeline.when(revision) for revision in revisions}
    told = await times_of(visit.kv, revisions[:LOCATED_REVISIONS_MAX]) if revisions else {}
    for revision, bracket in told.items():
        if bracket.HasField("later"):
            spans[revision] = Span(bracket.earlier.unix_ms / 1000 or None, bracket.later.unix_ms / 1000)
    return spans


async def ages(visit: Visit, revisions: Iterable[int]) -> dict[int, str]:
    """Return in words how long ago revisions were written."""
    spans = await written_when(visit, list(revisions))
    return {revision: when(span, time.time()) for revision, span in spans.items()}
