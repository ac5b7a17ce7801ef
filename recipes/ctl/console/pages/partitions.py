"""Partitioner pages: groups and their partition assignments."""

from __future__ import annotations

from recipes.ctl.console.pagination import paged
from recipes.ctl.console.recipe_alerts import elsewhere
from recipes.ctl.console.request_context import Page, RequestContext
from recipes.ctl.inventory.partitions import read_group
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.ctl.inventory.reading.names import names_below
from recipes.primitives.keys import PARTITIONS, partitioner_base


async def show(ctx: RequestContext) -> Page:
    """Show all groups, or one with its members."""
    name = ctx.query.text("group")
    if not name:
        names, pager = paged(ctx, await names_below(ctx.recipes, PARTITIONS))
        groups = [await read_group(ctx.recipes, name) for name in names]
        others = [] if groups else await elsewhere(ctx, RecipeKind.PARTITIONS)
        return Page(
            "partitions.html",
            "Partitions",
            {"groups": groups, "pager": pager, "elsewhere": others},
            (ctx.below(PARTITIONS),),
        )
    group = await read_group(ctx.recipes, name)
    rows = []
    members, pager = paged(ctx, sorted({*group.members, *group.assignment.members, *group.owners.values()}))
    for member in members:
        has = {number for number, owner in group.owners.items() if owner == member}
        due = group.assignment.of(member)
        rows.append((member, member in group.members, sorted(has & due), sorted(has - due), sorted(due - has)))
    return Page(
        "partition.html", name, {"group": group, "rows": rows, "pager": pager}, (ctx.below(partitioner_base(name)),)
    )
