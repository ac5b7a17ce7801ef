"""Publishing a configuration: the form, the comparison with what is in force, and then the new version.

Nothing is kept on the server between the steps. A version that came into force meanwhile is not overwritten unseen.
"""

from __future__ import annotations

from dataclasses import dataclass

from recipes.config.history import ConfigVersion
from recipes.config.schema import SchemaReport
from recipes.config.store import ConfigStore
from recipes.console.diff import compare
from recipes.console.formatting import readable
from recipes.console.jsontext import lay_out, put_together, style_of
from recipes.console.pages.configurations import address_of, follows, store_of, told, who
from recipes.console.request_context import Done, Page, Visit
from recipes.console.urls import Query, RequestError
from recipes.errors import ConfigConflictError, ConfigInvalidError


@dataclass(frozen=True, slots=True)
class Draft:
    """What somebody wants to publish.

    Attributes:
        text: The document as it is edited.
        style: How it is put together again, if it is stored in one line.
        seen: The version that it is to replace, 0 for none.
        why: The reason.
        percent: The share of the instances that get it first, "" for all.
        labels: Labels that they have, ``name=value``, "" for any.
    """

    text: str
    style: str
    seen: int
    why: str = ""
    percent: str = ""
    labels: str = ""

    @classmethod
    def read(cls, form: Query) -> Draft:
        """Return what a form holds."""
        text = form.text("document").replace("\r\n", "\n")
        texts = [form.text(name).strip() for name in ("why", "percent", "labels")]
        return cls(text, form.text("style"), form.number("seen"), *texts)

    @property
    def document(self) -> str:
        """The document as it is stored."""
        return put_together(self.text, self.style) if self.style else self.text

    @property
    def is_staged(self) -> bool:
        """Whether only some instances are to get it."""
        return bool(self.percent or self.labels)


async def show(visit: Visit) -> Page:
    """Show the form, with the document in force or an older one."""
    store = store_of(visit)
    current = await store.current()
    chosen, back = current, visit.query.number("back")
    if back:
        try:
            chosen = await store.version(back)
        except LookupError as error:
            raise RequestError(str(error.args[0]), 404) from None
    document = "" if chosen is None else chosen.document
    seen = 0 if current is None else current.version
    draft = Draft(lay_out(document), style_of(document), seen, why=f"back to version {back}" if back else "")
    return await _review(visit, store, draft, current) if back else _form(visit, draft)


def _form(visit: Visit, draft: Draft, problem: str = "") -> Page:
    key = visit.query.text("key")
    return Page("publish.html", f"Change {readable(key)}", {"draft": draft, "problem": problem, "key": key})


async def change(visit: Visit) -> Page | Done:
    """Take the next step: back to the form, on to the comparison, or publish."""
    draft = Draft.read(visit.form)
    store = store_of(visit)
    if visit.form.text("step") == "edit":
        return _form(visit, draft)
    current = await store.current()
    if visit.form.text("step") != "publish" or draft.seen != (0 if current is None else current.version):
        return await _review(visit, store, draft, current)
    try:
        if draft.is_staged:
            percent, labels = _audience(draft)
            version = await store.stage(draft.document, percent=percent, labels=labels, why=draft.why, who=who(visit))
            return await told(visit, version, "Some instances have it now.")
        version = await store.publish(draft.document, why=draft.why, who=who(visit), expect_version=draft.seen)
        return await told(visit, version, "It is published.")
    except ConfigConflictError:
        return await _review(visit, store, draft, await store.current())
    except ConfigInvalidError as error:
        return _form(visit, draft, str(error))


def _audience(draft: Draft) -> tuple[float, dict[str, str]]:
    """Return the share and the labels of those who get a staged release.

    Raises:
        RequestError: they make no sense.
    """
    try:
        percent = float(draft.percent.removesuffix("%") or 100)
    except ValueError:
        percent = 0
    labels = {}
    for word in filter(None, draft.labels.replace(",", " ").split()):
        name, equals, value = word.partition("=")
        if not equals or not name:
            raise RequestError(f"{word}: write a label as name=value")
        labels[name] = value
    if not 0 < percent <= 100 or (percent == 100 and not labels):
        raise RequestError("Give a share of the instances above 0 and below 100 %, or labels that they have.")
    return percent, labels


async def _review(visit: Visit, store: ConfigStore, draft: Draft, current: ConfigVersion | None) -> Page:
    """Show what will change, and what programs would say to it."""
    try:
        report = await store.check(draft.document)
    except ConfigInvalidError as error:
        return _form(visit, draft, str(error))
    if draft.is_staged:
        _audience(draft)
    now_at = 0 if current is None else current.version
    details = {
        "draft": draft,
        "key": store.key,
        "current": current,
        "now_at": now_at,
        "has_changed": draft.seen != now_at,
        "lines": compare("" if current is None else lay_out(current.document), lay_out(draft.document)),
        "objections": _objections(report),
        "has_schema": report.has_schema,
        "cancel": address_of(visit),
    }
    status = 409 if draft.seen != now_at else 200
    return Page("publishing.html", f"Publish {readable(store.key)}?", details, follows(visit, store.key), status=status)


def _objections(report: SchemaReport) -> list[str]:
    """Return what programs would say to a document."""
    unknown = [
        f"{name} is no field that programs know" + (f": did you mean {meant}?" if meant else ".")
        for name, meant in report.unknown_fields.items()
    ]
    repeated = [f"{name} stands twice, and the last one counts." for name in report.repeated_fields]
    return [*(f"Programs would refuse it: {problem}." for problem in report.problems), *unknown, *repeated]
