"""The page that restores one version of a key. It uses the rules of ``kvctl undelete``, including those for leases."""

from __future__ import annotations

from kvserver.proto.kv_pb2 import KeyValue
from recipes.ctl.console.diff import compare_values
from recipes.ctl.console.formatting import visible
from recipes.ctl.console.key_checks import KeyChecks
from recipes.ctl.console.request_context import Done, Page, RequestContext
from recipes.ctl.console.urls import RequestError
from recipes.ctl.console.versions import readable_revision
from recipes.ctl.inventory.secret_mask import SecretMask
from recipes.ctl.operations.undelete.plan import RestoreStep, make_plan
from recipes.ctl.operations.undelete.writer import UndoWriter


async def show(ctx: RequestContext) -> Page:
    """Show what the restore would change, or why it is not possible."""
    return await _review(ctx, *await _plan(ctx))


async def change(ctx: RequestContext) -> Page | Done:
    """Restore the version, unless the key has changed since the preview."""
    step, revision = await _plan(ctx)
    if step is not None and step.action.is_written and _current_revision(step) == ctx.form.number("shown"):
        writer = UndoWriter(ctx.kv, [step])
        await writer.run()
        if writer.written:
            return Done(f"Restored {visible(step.old.key)}.", ctx.link("/keys", key=step.old.key))
        if writer.too_large:
            raise RequestError("The value is too large for a txn: raise the members' --max-request-bytes.", 409)
        step, revision = await _plan(ctx)
    return await _review(ctx, step, revision, has_changed=True)


async def _plan(ctx: RequestContext) -> tuple[RestoreStep | None, int]:
    """Return the restore step, and the revision at which the old value was read.

    The step is None if the key already has the old value.
    """
    key, wanted = ctx.query.raw("key"), ctx.query.number("revision")
    if not key or not wanted:
        raise RequestError("Choose a version in the history of a key.")
    revision = await readable_revision(ctx.kv, key, wanted)
    item = await ctx.kv.get(key, revision=revision)
    if item is None:
        raise RequestError(f"{visible(key)} did not exist at revision {wanted}.", 404)
    old = KeyValue(key=key, value=item.value, lease=item.lease_id, mod_revision=item.mod_revision)
    return next(iter(await make_plan(ctx.kv, {key: old}, overwrite=True)), None), revision


def _current_revision(step: RestoreStep) -> int:
    return 0 if step.current is None else step.current.mod_revision


async def _review(ctx: RequestContext, step: RestoreStep | None, revision: int, *, has_changed: bool = False) -> Page:
    key = ctx.query.raw("key")
    details: dict[str, object] = {"key": key, "step": step, "has_changed": has_changed}
    if step is not None:
        mask = SecretMask()
        await mask.read(ctx.kv, [key], [revision])
        current = None if step.current is None else step.current.value
        checks = await KeyChecks.read(ctx.kv, key, mask)
        details["lines"] = compare_values(*mask.render_change(key, current, step.old.value))
        details["warnings"] = await checks.warnings(current, step.old.value)
        details["shown"] = _current_revision(step)
    return Page("restore.html", f"Restore {visible(key)}?", details, status=409 if has_changed else 200)
