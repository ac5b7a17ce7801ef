"""The deleted keys of a folder, by the revision that deleted them, and the way back."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import aclosing

from recipes.console.formatting import many, readable
from recipes.console.request_context import Done, Page, Visit
from recipes.console.revision_ages import written_when
from recipes.console.urls import RequestError
from recipes.errors import ClientError, CompactedError
from recipes.inventory.undelete.lost_keys import Loss, losses_backwards, newest_revision, read_losses
from recipes.inventory.undelete.plan import Fate, Reversal, plan_for_loss
from recipes.inventory.undelete.writer import UndoWriter

DELETIONS = 20
"""Deletions that a page shows."""

SEARCHED_REVISIONS_MAX = 30_000
"""How far one page of deleted keys looks back; a link leads further."""

COMPARED_DELETIONS_MAX = 500
"""Deletions of which one page finds out whether their keys are still gone."""


async def show(visit: Visit) -> Page:
    """List the deletions below a folder whose keys can be brought back, newest first."""
    below = visit.query.raw("below")
    newest = await newest_revision(visit.kv, below)
    last = min(visit.query.number("until") or newest, newest)
    found: dict[int, list[bytes]] = {}
    try:
        older, is_compacted = await _search(visit, below, last, found), False
    except CompactedError:
        older, is_compacted = 0, True
    details = {
        "below": below,
        "deletions": found,
        "older": older if older > 1 else 0,
        "is_compacted": is_compacted,
        "since": await written_when(visit, list(found)),
        "now": time.time(),
    }
    return Page("deleted.html", f"Deleted in {readable(below)}" if below else "Deleted keys", details)


async def _search(visit: Visit, below: bytes, last: int, found: dict[int, list[bytes]]) -> int:
    """Add the keys that are still gone to ``found``, by revision; return the newest revision not searched."""
    first = last - SEARCHED_REVISIONS_MAX + 1
    compared = 0
    async with aclosing(losses_backwards(visit.kv, below, first, last, overwrites=False)) as parts:
        async for losses, _ in parts:
            for loss in (loss for loss in losses if not loss.is_routine):
                if len(found) == DELETIONS or compared == COMPARED_DELETIONS_MAX:
                    return loss.revision
                compared += 1
                if keys := [step.old.key for step in await plan_for_loss(visit.kv, loss) if step.fate.is_written]:
                    found[loss.revision] = keys
    return first - 1


async def _plan(visit: Visit, as_of: int) -> Sequence[Reversal]:
    """Return what undoes the deletion that the address names, in the store as of a revision."""
    below, revision = visit.query.raw("below"), visit.query.number("revision")
    losses: list[Loss] = []
    try:
        if revision <= await newest_revision(visit.kv, below):
            losses = await read_losses(visit.kv, below, revision, revision, overwrites=False)
    except CompactedError:
        text = "This part of the history is compacted. A backup may have the keys: kvctl undelete --from FILE."
        raise RequestError(text, 410) from None
    if not losses:
        raise RequestError(f"Revision {revision} deleted nothing here.", 404)
    return await plan_for_loss(visit.kv, losses[0], as_of=as_of)


async def show_undelete(visit: Visit) -> Page:
    """Show what would come back, and ask."""
    below = visit.query.raw("below")
    seen = await newest_revision(visit.kv, below)
    plan = await _plan(visit, seen)
    fates = {fate: [step.old for step in plan if step.fate is fate] for fate in Fate}
    count = len(fates[Fate.DELETED])
    details = {"below": below, "revision": visit.query.number("revision"), "seen": seen, "fates": fates, "count": count}
    return Page("undelete.html", f"Bring back {many(count, 'key')}?" if count else "Nothing to bring back", details)


async def undelete(visit: Visit) -> Done:
    """Bring back the keys that were shown, but for those that somebody has written since."""
    writer = UndoWriter(visit.kv, await _plan(visit, visit.form.number("seen")))
    try:
        await writer.run()
    except ClientError as error:
        if not writer.written:
            raise
        text = f"Stopped after {many(writer.written, 'key')}: {error.message}. Do it again for the rest."
        raise RequestError(text, 503) from None
    missed = f" {many(len(writer.missed), 'key')} left alone: written or expired meanwhile." if writer.missed else ""
    if writer.too_large:
        missed += f" {many(len(writer.too_large), 'key')} too large for a txn: raise the members' --max-request-bytes."
    return Done(
        f"Brought back {many(writer.written, 'key')}.{missed}", visit.link("/keys", below=visit.query.raw("below"))
    )
