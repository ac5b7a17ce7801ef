"""Partitions, and which member has which."""

from __future__ import annotations

from recipes.console.applications import elsewhere
from recipes.console.visit import Page, Visit
from recipes.inventory.layout import RecipeKind
from recipes.inventory.partitions import ROOT, partition_groups, read_group


async def show(visit: Visit) -> Page:
    """Show all groups, or one with its members."""
    name = visit.query.text("group")
    if not name:
        groups = await partition_groups(visit.recipes)
        others = [] if groups else await elsewhere(visit, RecipeKind.PARTITIONS)
        return Page("partitions.html", "Partitions", {"groups": groups, "elsewhere": others}, (visit.below(ROOT),))
    group = await read_group(visit.recipes, name)
    rows = []
    for member in sorted({*group.members, *group.assignment.members, *group.owners.values()}):
        has = {number for number, owner in group.owners.items() if owner == member}
        due = group.assignment.of(member)
        rows.append((member, member in group.members, sorted(has & due), sorted(has - due), sorted(due - has)))
    return Page("partition.html", name, {"group": group, "rows": rows}, (visit.below(f"{ROOT}{name}/"),))
