"""Pages that list a folder's deleted keys by revision and restore them."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import replace

from recipes.ctl.console.formatting import many, visible
from recipes.ctl.console.request_context import Done, Page, RequestContext
from recipes.ctl.console.revision_ages import written_when
from recipes.ctl.console.urls import RequestError
from recipes.ctl.inventory.reading.access import read_permitted
from recipes.ctl.inventory.reading.scanning import KeyRange
from recipes.ctl.inventory.secret_mask import SecretMask
from recipes.ctl.operations.undelete.lost_keys import Loss, is_in, losses_backwards, newest_revision, read_losses
from recipes.ctl.operations.undelete.plan import RestoreAction, RestoreStep, plan_for_loss
from recipes.ctl.operations.undelete.writer import UndoWriter
from recipes.errors import ClientError, CompactedError

DELETIONS = 20
"""Deletions per page."""

PREVIEWED_KEYS = 100
"""Keys listed per restore action."""

SEARCHED_REVISIONS_MAX = 30_000
"""How many revisions one page searches. A link continues the search."""

COMPARED_DELETIONS_MAX = 500
"""The maximum number of deletions per page that are compared with the current keys."""


async def show(ctx: RequestContext) -> Page:
    """List the restorable deletions under a folder, newest first."""
    below = ctx.query.raw("below")
    spans, newest = await _readable(ctx)
    last = min(ctx.query.number("until") or newest, newest)
    found: dict[int, list[bytes]] = {}
    try:
        older = await _search(ctx, spans, last, found)
        is_compacted = False
    except CompactedError:
        older = 0
        is_compacted = True
    details = {
        "below": below,
        "deletions": found,
        "older": older if older > 1 else 0,
        "is_compacted": is_compacted,
        "since": await written_when(ctx, list(found)),
        "now": time.time(),
    }
    return Page("deleted.html", f"Deleted in {visible(below)}" if below else "Deleted keys", details)


async def _readable(ctx: RequestContext) -> tuple[list[KeyRange], int]:
    """Return the parts of the folder that the user may read, and the store's revision."""

    async def check(span: KeyRange) -> list[KeyRange]:
        await ctx.kv.range(span[0], range_end=span[1], count_only=True)
        return [span]

    spans = await read_permitted(ctx.kv, ctx.query.raw("below"), check)
    return spans, await newest_revision(ctx.kv, spans[0][0])


async def _plan_of(ctx: RequestContext, loss: Loss, spans: Sequence[KeyRange], as_of: int = 0) -> list[RestoreStep]:
    """Plan the restore of each readable range separately.

    A single plan would read all keys between the first and the last one, including keys that the user may not read.
    """
    parts = [replace(loss, deleted=[item for item in loss.deleted if is_in(item.key, span)]) for span in spans]
    return [step for part in parts for step in await plan_for_loss(ctx.kv, part, as_of=as_of)]


async def _search(ctx: RequestContext, spans: Sequence[KeyRange], last: int, found: dict[int, list[bytes]]) -> int:
    """Add the keys that are still gone to ``found``, by revision; return the newest revision not searched."""
    first = last - SEARCHED_REVISIONS_MAX + 1
    compared = 0
    below = ctx.query.raw("below")
    async with aclosing(losses_backwards(ctx.kv, below, first, last, overwrites=False, spans=spans)) as parts:
        async for losses, _ in parts:
            for loss in (loss for loss in losses if not loss.is_routine):
                if len(found) == DELETIONS or compared == COMPARED_DELETIONS_MAX:
                    return loss.revision
                compared += 1
                if keys := [step.old.key for step in await _plan_of(ctx, loss, spans) if step.action.is_written]:
                    found[loss.revision] = keys
    return first - 1


async def _plan(ctx: RequestContext, as_of: int) -> Sequence[RestoreStep]:
    """Return the plan that undoes the deletion named in the URL, against the store at revision ``as_of``."""
    below = ctx.query.raw("below")
    revision = ctx.query.number("revision")
    spans, newest = await _readable(ctx)
    losses: list[Loss] = []
    try:
        if revision <= newest:
            losses = await read_losses(ctx.kv, below, revision, revision, overwrites=False, spans=spans)
    except CompactedError:
        text = "This part of the history is compacted. A backup may have the keys: kvctl undelete PREFIX --from FILE"
        raise RequestError(text, 410) from None
    if not losses:
        raise RequestError(f"Revision {revision} deleted nothing here.", 404)
    return await _plan_of(ctx, losses[0], spans, as_of)


async def show_undelete(ctx: RequestContext) -> Page:
    """Preview the restore and ask for confirmation."""
    below = ctx.query.raw("below")
    _, seen = await _readable(ctx)
    plan = await _plan(ctx, seen)
    by_action = {action: [step.old for step in plan if step.action is action] for action in RestoreAction}
    count = len(by_action[RestoreAction.DELETED])
    previewed = [item for action in RestoreAction if action.is_written for item in by_action[action][:PREVIEWED_KEYS]]
    mask = SecretMask()
    await mask.read(ctx.kv, [item.key for item in previewed], [ctx.query.number("revision") - 1])
    details = {
        "previews": {item.key: mask.render(item.key, item.value) for item in previewed},
        "limit": PREVIEWED_KEYS,
        "below": below,
        "revision": ctx.query.number("revision"),
        "seen": seen,
        "by_action": by_action,
        "count": count,
    }
    return Page("undelete.html", f"Restore {many(count, 'key')}?" if count else "Nothing to restore", details)


async def undelete(ctx: RequestContext) -> Done:
    """Restore the previewed keys, skipping those that were written since."""
    writer = UndoWriter(ctx.kv, await _plan(ctx, ctx.form.number("seen")))
    try:
        await writer.run()
    except ClientError as error:
        if not writer.written:
            raise
        text = f"Stopped after {many(writer.written, 'key')}: {error.message}. Try again to restore the rest."
        raise RequestError(text, 503) from None
    missed = f" {many(len(writer.missed), 'key')} skipped: written or expired meanwhile." if writer.missed else ""
    if writer.too_large:
        missed += f" {many(len(writer.too_large), 'key')} too large for a txn: raise the members' --max-request-bytes."
    address = ctx.link("/keys", below=ctx.query.raw("below"))
    return Done(f"Restored {many(writer.written, 'key')}.{missed}", address, has_failed=bool(missed))
