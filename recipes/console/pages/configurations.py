"""Configurations: what is in force, who changed it and why, and the releases that only some instances have."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Sequence

from recipes._base.arguments import author
from recipes.config.document import format_of
from recipes.config.reports import ConfigRefusal
from recipes.config.store import ConfigStore
from recipes.console.confirmation import ask
from recipes.console.diff import compare
from recipes.console.formatting import many, readable
from recipes.console.jsontext import lay_out
from recipes.console.pagination import paged
from recipes.console.request_context import Done, Follow, Page, Visit
from recipes.console.urls import RequestError
from recipes.inventory.configurations import configurations

VERSIONS = 20
IN_USE_MAX = 3
"""Documents that a page shows besides the active one, if processes rejected that."""

REFUSAL_SECONDS = 1.0
"""How long instances are given to refuse a version before the page goes on."""


async def show(visit: Visit) -> Page:
    """Show all configurations, or one with its history."""
    key = visit.query.text("key")
    if not key:
        found, is_complete = await configurations(visit.recipes, counted=visit.monitor.counts_quickly)
        rows, pager = paged(visit, found)
        listed = {"found": rows, "pager": pager, "is_complete": is_complete}
        return Page("configurations.html", "Configurations", listed, every=30.0)
    store = store_of(visit)
    current, history, staged, refusals = await asyncio.gather(
        store.current(), store.history(limit=VERSIONS), store.staged(), store.refusals()
    )
    details: dict[str, object] = {
        "key": key,
        "is_tree": visit.query.text("tree"),
        "current": current,
        "document": None if current is None else lay_out(store.show(current)),
        "history": history,
        "staged": staged,
        "rejections": _rejections(refusals),
        "rejecting": sum(current is not None and one.version == current.version for one in refusals),
        "in_use": await _in_use(store, refusals),
        "lines": None,
    }
    if staged is not None and current is not None:
        details["lines"] = compare(lay_out(current.document), lay_out(staged.document))
    old = visit.query.number("old")
    if old:
        try:
            before, after = await asyncio.gather(store.version(old), store.version(visit.query.number("new")))
        except LookupError as error:
            raise RequestError(str(error.args[0]), 404) from None
        details["compared"] = compare(lay_out(store.show(before)), lay_out(store.show(after)))
        details["before"], details["after"] = before, after
    return Page("configuration.html", key, details, follows(visit, key))


def _rejections(refusals: Sequence[ConfigRefusal]) -> dict[tuple[int, int | None, str], Counter[str]]:
    """Count the processes of each instance by the rejected version, the version in use and the reason."""
    grouped: defaultdict[tuple[int, int | None, str], Counter[str]] = defaultdict(Counter)
    for one in refusals:
        grouped[one.version, one.using, one.reason.rstrip(".")][one.instance] += 1
    return grouped


async def _in_use(store: ConfigStore, refusals: Sequence[ConfigRefusal]) -> dict[int, str]:
    """Return the documents that processes use instead of the active one, by version."""
    versions = Counter(one.using for one in refusals if one.using).most_common(IN_USE_MAX)
    kept = await asyncio.gather(*(store._kept(version) for version, _ in versions))
    return {entry.version: lay_out(store.show(entry)) for entry in kept if entry is not None}


def follows(visit: Visit, key: str) -> tuple[Follow, ...]:
    """Return what to watch for a configuration and all that stands beside it."""
    if visit.query.text("tree"):
        return visit.below(f"{key}/"), visit.below(f"{key}@")
    return Follow(visit.below(key).key, prefix=False), visit.below(f"{key}@")


def store_of(visit: Visit) -> ConfigStore:
    """Return the configuration that the address names.

    Raises:
        RequestError: the key cannot be one.
    """
    key, is_tree = visit.query.text("key"), bool(visit.query.text("tree"))
    try:
        return ConfigStore(visit.recipes, key, tree=is_tree, format=None if is_tree else format_of(key))
    except ValueError as error:
        raise RequestError(str(error)) from None


def who(visit: Visit) -> str:
    """Return who makes a change, for the history."""
    return visit.visitor.user or f"{author()} in the console"


def address_of(visit: Visit, path: str = "/configurations", **more: int) -> str:
    """Return the address of the configuration's page."""
    return visit.link(path, key=visit.query.text("key"), tree=visit.query.text("tree"), **more)


async def told(visit: Visit, version: int, done: str) -> Done:
    """Return what was done, and who of the instances refuses it."""
    refusals = await store_of(visit).wait_refusals(version, seconds=REFUSAL_SECONDS)
    text = f"{done} It is version {version}."
    if refusals:
        text += f" It was rejected by {many(len(refusals), 'process', 'processes')}: {refusals[0].reason}"
    return Done(text, address_of(visit))


async def change(visit: Visit) -> Page | Done:
    """End a staged release: give it to all, or withdraw it."""
    store = store_of(visit)
    name = readable(store.key)
    if visit.form.text("do") == "promote":
        question = ask(
            visit,
            f"Give the staged release of {name} to all instances?",
            "Every instance takes it over within a moment.",
            button="Give it to all",
        )
        if question is not None:
            return question
        return await told(visit, await store.promote(who=who(visit)), "It is promoted to all instances.")
    if visit.form.text("do") == "abort":
        await store.abort(who=who(visit))
        return Done("The staged release is withdrawn. Its instances go back to what all others use.", address_of(visit))
    raise RequestError("Nothing says what is to be done.")
