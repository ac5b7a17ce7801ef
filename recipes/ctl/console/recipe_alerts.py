"""Per-namespace summaries of the recipes in use."""

from __future__ import annotations

from collections import Counter, defaultdict

from recipes.ctl.console.formatting import many
from recipes.ctl.console.request_context import RequestContext
from recipes.ctl.inventory.alerts.recipe_alerts import ANYWHERE, PAGES, resources_below
from recipes.ctl.inventory.catalog import Catalog
from recipes.ctl.inventory.reading.key_classifier import RecipeKind

NAMESPACES_MAX = 30
"""The maximum number of namespaces on a page."""


def summary(catalog: Catalog, below: str) -> dict[str, list[tuple[str, str]]]:
    """Return a page path and a count for each kind of recipe, for each namespace that starts with ``below``."""
    found = [
        one for kind in PAGES for one in resources_below(catalog, kind, below) if not (one.is_empty or one.is_inner)
    ]
    known = {below, *(one.namespace for one in found if one.kind not in ANYWHERE)}
    lengths = sorted({len(namespace) for namespace in known}, reverse=True)
    counts: defaultdict[str, Counter[RecipeKind]] = defaultdict(Counter)
    instances: Counter[str] = Counter()
    workers: Counter[str] = Counter()
    for one in found:
        namespace = one.namespace
        if one.kind in ANYWHERE:
            namespace = next(one.name[:end] for end in lengths if one.name[:end] in known)
        elif one.kind is RecipeKind.SERVICE:
            instances[namespace] += len(one.parts["instances"])
        elif one.kind is RecipeKind.WORKERS:
            workers[namespace] += len(one.parts["processes"])
        counts[namespace][one.kind] += 1

    def words(namespace: str, kind: RecipeKind) -> str:
        if kind is RecipeKind.WORKERS:
            return many(workers[namespace], "worker")
        text = kind.counted(counts[namespace][kind])
        return f"{text}, {many(instances[namespace], 'instance')}" if kind is RecipeKind.SERVICE else text

    return {name: [(PAGES[kind], words(name, kind)) for kind in counts[name]] for name in sorted(counts)}


async def elsewhere(ctx: RequestContext, kind: RecipeKind) -> list[tuple[str, str]]:
    """Return the other namespaces that use a kind of recipe, with counts. Empty pages link to them."""
    live = await ctx.session.live.current()
    counts = Counter() if live.problem else live.catalog.namespaces(kind)
    return [(name, kind.counted(count)) for name, count in counts.items() if name != ctx.namespace][:NAMESPACES_MAX]
