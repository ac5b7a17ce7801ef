"""Writing and deleting one key: first what will happen is shown, then it is done, if nobody changed the key meanwhile.

Each step is a form that carries what was typed and the revision that was read, so nothing is kept on the server, and
two people who edit the same key see each other's change before they overwrite it.
"""

from __future__ import annotations

from dataclasses import dataclass

from recipes.client.key_ranges import to_bytes
from recipes.client.txn import Delete, ModRevision, Put
from recipes.client.types import KeyValue
from recipes.config.document import format_of, read_document
from recipes.config.reader import ConfigReader
from recipes.console import values
from recipes.console.diff import compare_values
from recipes.console.formatting import readable
from recipes.console.jsontext import STYLES, lay_out, put_together, style_of
from recipes.console.request_context import Done, Follow, Page, Visit
from recipes.console.urls import RequestError
from recipes.errors import CompactedError, ConfigInvalidError

VALUE_BYTES_MAX = 1_500_000
"""What a request to the cluster can hold, unless its members are told otherwise."""


@dataclass(frozen=True, slots=True)
class Draft:
    """What somebody wants to write.

    Attributes:
        key: The key.
        value: Its new value.
        seen: The revision of the version that it is to replace, 0 for a new key.
        form: How the value is edited: ``text``; ``windows``, text whose lines end as on Windows; ``bytes``, as
            hexadecimal numbers; or a style of :mod:`recipes.console.jsontext`, for a document in one line that is laid
            out to be edited.
    """

    key: bytes
    value: bytes
    seen: int
    form: str = "text"

    @classmethod
    def of(cls, key: bytes, value: bytes, seen: int) -> Draft:
        """Return a draft that begins with a value."""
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
        return lay_out(text) if self.form in STYLES else text


async def show(visit: Visit) -> Page:
    """Show the form; with ``back``, the comparison with an older version that is to be put back."""
    query = visit.query
    key = query.raw("key")
    if not key:
        return _form(visit, Draft(b"", b"", 0))
    current = await visit.kv.get(key)
    now_at = current.mod_revision if current else 0
    if query.number("back"):
        old = await visit.kv.get(key, revision=query.number("back"))
        value = old.value if old else b""
        return await _review(visit, Draft.of(key, value, now_at), current)
    seen = query.number("at") or now_at
    if seen != now_at:  # the page was opened a while ago, and somebody looks whether it is still current
        try:
            current = await visit.kv.get(key, revision=seen)
        except CompactedError:
            seen = now_at
    return _form(visit, Draft.of(key, current.value if current else b"", seen), now_at=now_at)


def _form(visit: Visit, draft: Draft, problem: str = "", now_at: int | None = None) -> Page:
    title = f"Edit {readable(draft.key)}" if draft.key else "New key"
    details = {
        "draft": draft,
        "problem": problem,
        "below": visit.query.raw("below"),
        "name": visit.form.text("name"),
        "has_changed": now_at not in (None, draft.seen),
    }
    follows = (Follow(draft.key, prefix=False),) if draft.key else ()
    return Page("edit.html", title, details, follows)


async def change(visit: Visit) -> Page | Done:
    """Take the next step with what was typed: back to the form, on to the comparison, or write."""
    form = visit.form
    key = visit.query.raw("key") or to_bytes(form.text("name"))
    try:
        draft = _typed(visit, key)
    except ValueError as error:
        raise RequestError(f"These are no hexadecimal numbers: {error}") from None
    if not key:
        return _form(visit, draft, "Give the key a name.")
    if len(draft.value) > VALUE_BYTES_MAX:
        return _form(visit, draft, "The value is too large: the cluster takes 1.5 MB at most.")
    if form.text("step") == "edit":
        return _form(visit, draft)
    current = await visit.kv.get(key)
    if form.text("step") != "write" or draft.seen != (current.mod_revision if current else 0):
        return await _review(visit, draft, current)
    put = Put(key, draft.value, lease=current.lease_id if current else 0)
    if not await visit.kv.txn(when=[ModRevision(key) == draft.seen], then=[put]):
        return await _review(visit, draft, await visit.kv.get(key))
    return Done(f"{readable(key)} is written.", visit.link("/keys", key=key))


def _typed(visit: Visit, key: bytes) -> Draft:
    """Return what the form holds."""
    form = visit.form
    how = form.text("form", "text")
    if how == "bytes":
        return Draft(key, bytes.fromhex(form.text("value")), form.number("seen"), how)
    text = form.text("value").replace("\r\n", "\n")  # browsers send each line end so, whatever it was
    if how in STYLES:
        text = put_together(text, how)
    return Draft(key, to_bytes(text.replace("\n", "\r\n") if how == "windows" else text), form.number("seen"), how)


async def _review(visit: Visit, draft: Draft, current: KeyValue | None) -> Page:
    """Show what will change, and what speaks against it."""
    old = current.value if current else None
    mod_revision = current.mod_revision if current else 0
    details = {
        "draft": draft,
        "current": current,
        "lines": compare_values(old, draft.value, draft.key),
        "is_same": old == draft.value,
        "has_changed": draft.seen != mod_revision,
        "now_at": mod_revision,
        "objections": await objections(visit, draft, old),
    }
    return Page(
        "review.html", f"Write {readable(draft.key)}?", details, status=409 if draft.seen != mod_revision else 200
    )


async def objections(visit: Visit, draft: Draft, old: bytes | None) -> list[str]:
    """Return what speaks against a new value."""
    found = []
    text = None if draft.form == "bytes" else draft.value.decode("utf-8", "replace")
    kind = values.show(old or b"", draft.key).kind
    named = format_of(readable(draft.key))
    format = named if named != "json" else "json" if kind == "JSON" else None
    if text is not None and format is not None:
        try:
            read_document(text, format)
        except ValueError as error:
            found.append(f"This is no {format.upper()} any more: {error}.")
    if text is not None and not draft.key.endswith(b"/") and not found:
        try:
            report = await ConfigReader(visit.kv, readable(draft.key)).check(text)
        except ConfigInvalidError:
            return found
        if report.has_schema:
            found += [f"Programs would refuse it: {problem}." for problem in report.problems]
            found += [f"{name} is no field that programs know." for name in report.unknown_fields]
    return found


async def show_delete(visit: Visit) -> Page:
    """Ask whether to delete a key."""
    key = visit.query.raw("key")
    current = await visit.kv.get(key)
    if current is None:
        raise RequestError(f"{readable(key)} does not exist.", 404)
    details = {"key": key, "current": current, "shown": values.show(current.value, key)}
    return Page("delete.html", f"Delete {readable(key)}?", details)


async def delete(visit: Visit) -> Page | Done:
    """Delete a key, if it is still as it was shown."""
    key = visit.query.raw("key")
    if await visit.kv.txn(when=[ModRevision(key) == visit.form.number("seen")], then=[Delete(key)]):
        return Done(f"{readable(key)} is deleted. Its history can bring it back.", visit.link("/keys", key=key))
    return await show_delete(visit)
