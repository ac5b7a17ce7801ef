"""Configuration pages: the active version, feature flags, the change history and canary rollouts."""

from __future__ import annotations

import asyncio
import json
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress

from recipes._runtime.arguments import author
from recipes.client.types import Json
from recipes.config.admin.command_store import CommandStore
from recipes.config.admin.config_form import recorded_form
from recipes.config.admin.processes import ProcessList
from recipes.config.admin.stored_bases import MergedView, merged_view
from recipes.config.documents.document import Path
from recipes.config.documents.history import Action, ConfigVersion
from recipes.config.documents.rollout import StagedRelease, describe_outdated, describe_reach
from recipes.config.flags import Flag, flag_from_fields
from recipes.config.internals import kept_version
from recipes.config.json_schema.bases import dependents_in
from recipes.config.json_schema.schema import Schema, field_paths, is_flag
from recipes.config.model.presets import lost_presets, shared_default
from recipes.config.reader import HISTORY_VERSIONS
from recipes.config.reporting.reports import ConfigRefusal
from recipes.config.reporting.status import notes_on
from recipes.config.store import ConfigStore
from recipes.ctl.console.confirmation import ask
from recipes.ctl.console.diff import Line, compare
from recipes.ctl.console.formatting import many, readable
from recipes.ctl.console.jsontext import pretty_print
from recipes.ctl.console.pagination import paged
from recipes.ctl.console.request_context import Done, Page, RequestContext, WatchTarget
from recipes.ctl.console.urls import Query, RequestError
from recipes.ctl.inventory.configurations import below, locate
from recipes.ctl.inventory.reading.key_classifier import RecipeKind

VERSIONS = 20
IN_USE_MAX = 3
"""The maximum number of fallback documents shown when processes rejected the active version."""

REFUSAL_SECONDS = 1.0
"""How long to wait for instances to reject a new version before redirecting."""


async def show(ctx: RequestContext) -> Page:
    """Show all configurations, or one with its history."""
    key = ctx.query.text("key")
    if not key:
        live = await ctx.session.live.current()
        live.check()
        names = [one.name for one in live.catalog.all(RecipeKind.CONFIGURATION)]
        keys, pager = paged(ctx, below(ctx.namespace, names))
        listed = {"found": await locate(ctx.recipes, keys), "pager": pager, "is_looking": not live.tried.is_set()}
        return Page("configurations.html", "Configurations", listed, every=10.0 if live.tried.is_set() else 1.0)
    store = await store_of(ctx)
    # The limit is doubled because one entry of the history can hold two versions.
    newer = min(ctx.query.number("newer"), 2 * HISTORY_VERSIONS)
    current, history, staged, refusals = await asyncio.gather(
        store.current(), _history(store, newer + VERSIONS), store.staged(), store.refusals()
    )
    listing = ProcessList(store)
    processes = await listing.read()
    readers = sorted((one.status for one in processes), key=lambda one: one.state in ("current", "canary"))
    merged = await merged_view(store)
    flags = _read_flags(merged)
    listed_readers, pager = paged(ctx, readers)
    details: dict[str, object] = {
        "key": key,
        "is_tree": ctx.query.text("tree"),
        "current": current,
        "document": None if current is None else pretty_print(store.show(current)),
        "history": history[newer : newer + VERSIONS],
        "changes": _changes(history),
        "newer": newer,
        "older": newer + VERSIONS if len(history) > newer + VERSIONS else 0,
        "staged": staged,
        "rejections": _rejections(refusals),
        "rejecting": sum(current is not None and one.version == current.version for one in refusals),
        "in_use": await _in_use(store, refusals),
        "readers": listed_readers,
        "pager": pager,
        "states": Counter(one.report.status.state for one in processes),
        "reader_notes": [
            *notes_on(readers, key=key, is_tree=store.is_tree, namespace=ctx.namespace),
            *listing.notes,
        ],
        "lines": [] if staged is None else _canary_diff(store, current, staged),
        "flags": flags,
        "unswitchable": _unswitchable(flags, merged, (await store.related()).own.inherited, current is not None),
        "merged": merged,
        "is_base": bool(dependents_in(merged.schema)),
        "outdated": _outdated(store, current, staged),
        "reach": "" if staged is None else _reach(staged, await store.reached(), refusals),
    }
    old = ctx.query.number("old")
    if old:
        try:
            before, after = await asyncio.gather(store.version(old), store.version(ctx.query.number("new")))
        except LookupError as error:
            raise RequestError(str(error.args[0]), 404) from None
        details["compared"] = compare(pretty_print(store.show(before)), pretty_print(store.show(after, before)))
        details["before"] = before
        details["after"] = after
    readable_bases = [layer.store.key for layer in merged.layers[:-1] if not layer.is_denied]
    of_bases = (target for base in readable_bases for target in _follows_document(ctx, base))
    return Page("configuration.html", key, details, (*follows(ctx, store), *of_bases))


async def _history(store: ConfigStore, rows: int) -> list[ConfigVersion]:
    """Return the newest ``rows`` history entries, and enough older entries to include the previous active version."""
    limit = rows + 1
    while len(history := await store.history(limit=limit)) == limit and not any(one.in_force for one in history[rows:]):
        limit += VERSIONS
    return history


def _changes(history: Sequence[ConfigVersion]) -> dict[int, tuple[int, int]]:
    """Map each history entry's version to a pair: the versions in use before and after that entry.

    For an entry of a canary rollout, the pair describes the instances that the rollout affects.
    """
    changes = {}
    active = 0
    for entry in reversed(history):
        if active:
            is_abort = entry.action is Action.ABORT
            changes[entry.version] = (entry.version, active) if is_abort else (active, entry.version)
        if entry.in_force:
            active = entry.version
    return changes


def _outdated(store: ConfigStore, current: ConfigVersion | None, staged: StagedRelease | None) -> str:
    """Return why the canary rollout cannot be promoted, or ""."""
    if staged is None or staged.base == (0 if current is None else current.version):
        return ""
    return f"It cannot be promoted: {readable(describe_outdated(store.key))}."


def _reach(staged: StagedRelease, reached: Sequence[str], refusals: Sequence[ConfigRefusal]) -> str:
    """Say what the selected instances have done with a canary version."""
    rejected = sum(one.version == staged.version for one in refusals)
    if not rejected:
        return describe_reach(reached)
    advice = f"{many(rejected, 'process', 'processes')} rejected this version, so abort the rollout"
    return f"{describe_reach(reached)}, but {advice}" if reached else advice


def _canary_diff(store: ConfigStore, current: ConfigVersion | None, staged: StagedRelease) -> list[Line]:
    canary = ConfigVersion(staged.version, Action.STAGE, staged.document, secrets=staged.secrets)
    before = "" if current is None else store.show(current)
    return compare(pretty_print(before), pretty_print(store.show(canary, current)))


def _rejections(refusals: Sequence[ConfigRefusal]) -> dict[tuple[int, int | None, str], Counter[str]]:
    """Count the processes of each instance by the rejected version, the version in use and the reason."""
    grouped: defaultdict[tuple[int, int | None, str], Counter[str]] = defaultdict(Counter)
    for one in refusals:
        place = f"{one.instance}, service {one.service}" if one.service else one.instance
        grouped[one.version, one.using, one.reason.rstrip(".")][place] += 1
    return grouped


async def _in_use(store: ConfigStore, refusals: Sequence[ConfigRefusal]) -> dict[int, str]:
    """Return the documents that processes use instead of the active one, by version."""
    versions = Counter(one.using for one in refusals if one.using).most_common(IN_USE_MAX)
    kept = await asyncio.gather(*(kept_version(store, version) for version, _ in versions))
    return {entry.version: pretty_print(store.show(entry)) for entry in kept if entry is not None}


def follows(ctx: RequestContext, store: CommandStore) -> tuple[WatchTarget, ...]:
    """Return the watch targets for a configuration and its auxiliary keys."""
    if store.is_tree:
        return ctx.below(f"{store.key}/"), ctx.below(f"{store.key}@")
    return _follows_document(ctx, store.key)


def _follows_document(ctx: RequestContext, key: str) -> tuple[WatchTarget, ...]:
    return WatchTarget(ctx.below(key).key, prefix=False), ctx.below(f"{key}@")


async def store_of(ctx: RequestContext, warn: Callable[[str], None] = lambda _: None) -> CommandStore:
    """Return the store of the configuration that the URL names. The URL's ``tree`` is used only if no layout is known.

    Raises:
        RequestError: The key is not a valid configuration key.
    """
    key = ctx.query.text("key")
    form = await recorded_form(ctx.recipes, key) if key else None
    format, is_tree = (
        (None, bool(ctx.query.text("tree"))) if form is None or form.is_ambiguous else (form.format, form.is_tree)
    )
    try:
        return CommandStore(ctx.recipes, key, format=format, tree=is_tree, warn=warn, dry_run=False)
    except ValueError as error:
        raise RequestError(str(error)) from None


async def snapshot_of(ctx: RequestContext) -> CommandStore:
    """Return a store that reads from one snapshot. Its next write fails if the configuration has changed since."""
    store = await store_of(ctx)
    await store.snapshot()
    return store


def who(ctx: RequestContext) -> str:
    """Return the author to record in the history."""
    return ctx.session.user or f"{author()} in the console"


def address_of(ctx: RequestContext, path: str = "/configurations", **more: int) -> str:
    """Return the URL of the configuration's page."""
    return ctx.link(path, key=ctx.query.text("key"), tree=ctx.query.text("tree"), **more)


async def publish_result(ctx: RequestContext, store: CommandStore, version: int, done: str) -> Done:
    """Return the message about a new version. It reports a failure if a process rejects the version."""
    refusals = await store.wait_refusals(version, seconds=REFUSAL_SECONDS)
    text = f"{done} This is version {version}."
    if refusals:
        text += f" It was rejected by {many(len(refusals), 'process', 'processes')}: {refusals[0].reason}"
    return Done(text, address_of(ctx), has_failed=bool(refusals))


async def change(ctx: RequestContext) -> Page | Done:
    """Change a feature flag, or promote or abort a canary rollout."""
    if ctx.form.text("flag"):
        warnings: list[str] = []
        store = await store_of(ctx, warnings.append)
        field, value = _requested_change(ctx.form)
        if ctx.form.text("flag") not in _read_flags(await merged_view(store)):
            raise RequestError("This feature flag no longer exists.", 404)
        done = f"{field} to {json.dumps(value).removesuffix('.0')}"
        version = await store.update({field: value}, why=f"set {done}", who=who(ctx))
        caveats = "".join(f" Warning: {readable(warning)}." for warning in warnings)
        return await publish_result(ctx, store, version, f"Set {readable(done)}.{caveats}")
    if ctx.form.text("do") in ("promote", "abort"):
        return await _end_rollout(ctx)
    raise RequestError("Missing or unknown action.")


async def _end_rollout(ctx: RequestContext) -> Page | Done:
    """Promote or abort the canary rollout that the user has seen."""
    store = await snapshot_of(ctx)
    staged = await store.staged()
    address = address_of(ctx)
    why = ctx.form.text("why").strip(" ")
    if staged is None:
        return Done("The canary rollout had already ended. Nothing was changed.", address, has_failed=True)
    if ctx.form.text("do") == "abort":
        if ctx.form.number("canary") != staged.version:
            return Done(
                "The canary rollout has changed, so it was not aborted. Check it again.", address, has_failed=True
            )
        question = ask(
            ctx,
            f"Abort the canary rollout of {readable(store.key)}?",
            f"Its instances leave version {staged.version}, by {readable(staged.who)}, and return to the active one.",
            button="Abort rollout",
        )
        if question is not None:
            return question
        await store.abort(why=why, who=who(ctx))
        return Done("The canary rollout was aborted. Its instances return to the active version.", address)
    current = await store.current()
    if outdated := _outdated(store, current, staged):
        return Done(f"The canary rollout is unchanged. {outdated}", address, has_failed=True)
    consequence = f"Every instance applies version {staged.version}, by {readable(staged.who)}, almost immediately:"
    if rejections := [one for one in await store.refusals() if one.version == staged.version]:
        rejected = f"{many(len(rejections), 'process', 'processes')} rejected this version"
        consequence = f"{rejected} ({readable(rejections[0].reason)}), so abort it instead. {consequence}"
    question = ask(
        ctx,
        f"Promote the canary rollout of {readable(store.key)} to all instances?",
        consequence,
        button="Promote anyway" if rejections else "Promote to all",
        seen=str(staged.version),
        lines=_canary_diff(store, current, staged),
    )
    if question is not None:
        return question
    return await publish_result(ctx, store, await store.promote(why=why, who=who(ctx)), "Promoted to all instances.")


def _read_flags(view: MergedView) -> dict[str, Flag]:
    """Return the valid flags of a configuration by dotted name. The stored schema says which fields are flags."""
    if view.problems:
        return {}
    schema = view.schema
    plain = view.document
    flags: dict[str, Flag] = {}
    for pattern in (path[:-1] for path in field_paths(schema) if path[-1] == "enabled"):
        for path, stored in _matches(plain, pattern, ()):
            fields = shared_default(schema, plain, path) or {} if stored is None else stored
            if _is_flag(schema, path) and isinstance(fields, dict):
                # Skip an invalid flag. The page already shows that it was rejected.
                with suppress(ValueError):
                    flags[".".join(path)] = flag_from_fields(fields)
    return flags


def _unswitchable(flags: Iterable[str], view: MergedView, inherited: Json, is_stored: bool) -> set[str]:
    """Return the flags that cannot be stored alone, because that would reset other values that the program declares."""
    stored = view.document if is_stored else None
    return {name for name in flags if lost_presets(view.schema, stored, [(*name.split("."), "enabled")], inherited)}


def _is_flag(schema: Schema, path: Path) -> bool:
    return not any("." in name for name in path) and is_flag(schema, path)


def _matches(plain: Json, pattern: Path, path: Path) -> Iterator[tuple[Path, Json]]:
    """Yield the paths that match a pattern, each with its stored value or None."""
    if not pattern:
        yield path, plain
        return
    names = [pattern[0]]
    if pattern[0] == "*":
        names = list(plain) if isinstance(plain, dict) else []
    for name in names:
        yield from _matches(plain.get(name) if isinstance(plain, dict) else None, pattern[1:], (*path, name))


def _requested_change(form: Query) -> tuple[str, bool | float]:
    """Return the dotted name and the new value of the field that a flag's form changes.

    Raises:
        RequestError: The percentage is invalid.
    """
    name = form.text("flag")
    if form.text("enabled"):
        return f"{name}.enabled", form.text("enabled") == "true"
    try:
        return f"{name}.percent", Flag(percent=float(form.text("percent"))).percent
    except ValueError:
        raise RequestError("Enter a percentage of users from 0 to 100.") from None
