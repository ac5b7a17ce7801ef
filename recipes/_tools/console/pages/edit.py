"""Pages that edit or delete one key, with a preview and a compare-and-swap.

Each form carries the input and the revision that was read, so the server keeps no state. Concurrent editors see each
other's change before they overwrite it.
"""

from __future__ import annotations

from dataclasses import dataclass

from recipes._tools.console import values
from recipes._tools.console.diff import compare_values
from recipes._tools.console.formatting import readable
from recipes._tools.console.jsontext import STYLES, pretty_print, style_of, to_single_line
from recipes._tools.console.request_context import Done, Page, RequestContext, WatchTarget
from recipes._tools.console.urls import RequestError
from recipes._tools.inventory.secret_mask import SecretMask
from recipes.client.key_ranges import to_bytes
from recipes.client.txn import Delete, ModRevision, Put
from recipes.client.types import KeyValue
from recipes.config.documents.document import format_of, read_document
from recipes.config.reader import ConfigReader
from recipes.errors import CompactedError, ConfigInvalidError

VALUE_BYTES_MAX = 1_500_000
"""The cluster's default request size limit."""


@dataclass(frozen=True, slots=True)
class Draft:
    """A pending edit.

    Attributes:
        key: The key.
        value: The new value.
        seen: The mod revision of the version to replace, or 0 for a new key.
        form: The editing mode: ``text``, ``windows`` (CRLF line endings), ``bytes`` (hex), or a style of
            :mod:`recipes._tools.console.jsontext` for single-line JSON that is pretty-printed for editing.
    """

    key: bytes
    value: bytes
    seen: int
    form: str = "text"

    @classmethod
    def of(cls, key: bytes, value: bytes, seen: int) -> Draft:
        """Return a draft of an existing value, detecting the editing mode."""
        if not values.show(value, key).can_edit:
            return cls(key, value, seen, "bytes")
        form = "windows" if b"\r\n" in value else style_of(value.decode()) or "text"
        return cls(key, value, seen, form)

    @property
    def text(self) -> str:
        """The value as the form shows it."""
        if self.form == "bytes":
            return self.value.hex(" ")
        text = self.value.decode("utf-8", "replace")
        return pretty_print(text) if self.form in STYLES else text


async def show(ctx: RequestContext) -> Page:
    """Show the edit form. With ``back``, show the diff for reverting to that revision."""
    query = ctx.query
    key = query.raw("key")
    if not key:
        return _form(ctx, Draft(b"", b"", 0))
    current = await ctx.kv.get(key)
    now_at = current.mod_revision if current else 0
    if query.number("back"):
        old = await ctx.kv.get(key, revision=query.number("back"))
        value = old.value if old else b""
        if await _withholds_secrets(ctx, key, value, query.number("back")):
            return _ask_to_reveal(ctx, key)
        return await _review(ctx, Draft.of(key, value, now_at), current)
    seen = query.number("at") or now_at
    if seen != now_at:  # a live update of an open form: keep showing the version being edited
        try:
            current = await ctx.kv.get(key, revision=seen)
        except CompactedError:
            seen = now_at
    value = current.value if current else b""
    if await _withholds_secrets(ctx, key, value, seen if seen != now_at else 0):
        return _ask_to_reveal(ctx, key)
    return _form(ctx, Draft.of(key, value, seen), now_at=now_at)


async def _withholds_secrets(ctx: RequestContext, key: bytes, value: bytes, revision: int) -> bool:
    """Return whether a value has secrets that the user has not asked to see. A form holds the value as stored."""
    if ctx.reveals_secrets:
        return False
    return (await _mask_of(ctx, key, revision)).render(key, value) != value


def _ask_to_reveal(ctx: RequestContext, key: bytes) -> Page:
    reveal = ctx.link("/keys/edit", key=key, back=ctx.query.number("back"), reveal=1)
    return Page("edit_secrets.html", f"Edit {readable(key)}", {"key": key, "reveal": reveal})


async def _mask_of(ctx: RequestContext, key: bytes, revision: int = 0) -> SecretMask:
    mask = SecretMask()
    await mask.read(ctx.kv, [key], [revision])
    return mask


def _form(ctx: RequestContext, draft: Draft, problem: str = "", now_at: int | None = None) -> Page:
    title = f"Edit {readable(draft.key)}" if draft.key else "New key"
    details = {
        "draft": draft,
        "problem": problem,
        "below": ctx.query.raw("below"),
        "name": ctx.form.text("name"),
        "has_changed": now_at not in (None, draft.seen),
    }
    follows = (WatchTarget(draft.key, prefix=False),) if draft.key else ()
    return Page("edit.html", title, details, follows)


async def change(ctx: RequestContext) -> Page | Done:
    """Handle the form: return to editing, show the diff, or write the key."""
    form = ctx.form
    key = ctx.query.raw("key") or to_bytes(form.text("name"))
    try:
        draft = _typed(ctx, key)
    except ValueError as error:
        raise RequestError(f"Invalid hexadecimal value: {error}") from None
    if not key:
        return _form(ctx, draft, "Enter a name for the key.")
    if len(draft.value) > VALUE_BYTES_MAX:
        return _form(ctx, draft, "The value is too large: the limit is 1.5 MB.")
    if form.text("step") == "edit":
        return _form(ctx, draft)
    current = await ctx.kv.get(key)
    if form.text("step") != "write" or draft.seen != (current.mod_revision if current else 0):
        return await _review(ctx, draft, current)
    put = Put(key, draft.value, lease=current.lease_id if current else 0)
    if not await ctx.kv.txn(when=[ModRevision(key) == draft.seen], then=[put]):
        return await _review(ctx, draft, await ctx.kv.get(key))
    return Done(f"Saved {readable(key)}.", ctx.link("/keys", key=key))


def _typed(ctx: RequestContext, key: bytes) -> Draft:
    """Parse the submitted form."""
    form = ctx.form
    how = form.text("form", "text")
    if how == "bytes":
        return Draft(key, bytes.fromhex(form.text("value")), form.number("seen"), how)
    text = form.text("value").replace("\r\n", "\n")  # browsers submit all line endings as CRLF
    if how in STYLES:
        text = to_single_line(text, how)
    return Draft(key, to_bytes(text.replace("\n", "\r\n") if how == "windows" else text), form.number("seen"), how)


async def _review(ctx: RequestContext, draft: Draft, current: KeyValue | None) -> Page:
    """Show the diff and any validation warnings."""
    old = current.value if current else None
    mod_revision = current.mod_revision if current else 0
    mask = await _mask_of(ctx, draft.key, ctx.query.number("back"))
    details = {
        "draft": draft,
        "current": current,
        "lines": compare_values(*mask.render_change(draft.key, old, draft.value), draft.key),
        "is_same": old == draft.value,
        "has_changed": draft.seen != mod_revision,
        "now_at": mod_revision,
        "warnings": await validation_warnings(ctx, draft, old),
    }
    return Page(
        "edit_review.html", f"Write {readable(draft.key)}?", details, status=409 if draft.seen != mod_revision else 200
    )


async def validation_warnings(ctx: RequestContext, draft: Draft, old: bytes | None) -> list[str]:
    """Return the validation warnings for a new value."""
    found = []
    text = None if draft.form == "bytes" else draft.value.decode("utf-8", "replace")
    kind = values.show(old or b"", draft.key).kind
    format = format_of(readable(draft.key))
    is_document = format != "json" or kind == "JSON"  # "json" is also the default for a key without an extension
    if text is not None and is_document:
        try:
            read_document(text, format)
        except ValueError as error:
            found.append(f"The value is no longer valid {format.upper()}: {error}.")
    if text is not None and not draft.key.endswith(b"/") and not found:
        try:
            report = await ConfigReader(ctx.kv, readable(draft.key)).check(text)
        except ConfigInvalidError:
            return found
        if report.has_schema:
            found += [f"Applications would reject it: {problem}." for problem in report.problems]
            found += [f"Unknown field {name}." for name in report.unknown_fields]
    return found


async def show_delete(ctx: RequestContext) -> Page:
    """Ask whether to delete a key."""
    key = ctx.query.raw("key")
    current = await ctx.kv.get(key)
    if current is None:
        raise RequestError(f"{readable(key)} does not exist.", 404)
    mask = await _mask_of(ctx, key)
    details = {"key": key, "current": current, "shown": values.show(mask.render(key, current.value), key)}
    return Page("delete.html", f"Delete {readable(key)}?", details)


async def delete(ctx: RequestContext) -> Page | Done:
    """Delete a key unless it has changed since it was shown."""
    key = ctx.query.raw("key")
    if await ctx.kv.txn(when=[ModRevision(key) == ctx.form.number("seen")], then=[Delete(key)]):
        return Done(f"Deleted {readable(key)}. You can restore it from its history.", ctx.link("/keys", key=key))
    return await show_delete(ctx)
