"""Compares the limits of locks with those of their holders. Nothing else records a limit."""

from __future__ import annotations

import re
from collections.abc import Iterable
from string import Formatter

from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes, to_text
from recipes.ctl.admin.plan.findings import Finding, Plan
from recipes.ctl.inventory.service_grants import is_unbounded
from recipes.locks.keys import PERMITS, limit_in, queue_of
from recipes.locks.leased_range import leased_keys
from recipes.service.locks.lock_grant import lock_prefix
from recipes.service.recipe_use import RecipeUse


async def check_locks(plan: Plan, client: Client, uses: Iterable[RecipeUse]) -> None:
    """Add the locks that are held with another limit than the declared one."""
    locks = [use for use in uses if use.kind == "lock"]
    for lock in locks:
        subject = f"lock {lock.name!r}"
        if is_unbounded(lock):
            plan.skip(subject, "its name starts with a placeholder, so its keys are unknown")
            continue
        with plan.checking(subject):
            held = await _held_limits(client, lock.name)
            # Several declared templates may match one lock's name, so a limit conflicts only if none of them declares
            # it.
            others = {
                limit
                for name, limit in held
                if not any(one.limit == limit and _matches(one.name, name) for one in locks)
            }
            if others:
                plan.add(
                    Finding("lock_limit_changed", subject, f"its limit changes from {max(others)} to {lock.limit}")
                )
            elif not held and lock.limit > 1:
                plan.skip(subject, "it is not held, so its present limit is unknown")


async def _held_limits(client: Client, template: str) -> set[tuple[str, int]]:
    """Return the names and limits with which a template's locks are held or awaited."""
    held = set()
    for item in await leased_keys(client, to_bytes(lock_prefix(template))):
        if (queue := queue_of(item.raw_key, item.lease_id)) is not None:
            limit = limit_in(item.key)
            name = to_text(queue) if limit is None else to_text(queue).removesuffix(f"/{PERMITS}")
            if _matches(template, name):
                held.add((name, limit or 1))
    return held


def _matches(template: str, name: str) -> bool:
    parts = (re.escape(text) + ("" if field is None else "[^/]*") for text, field, _, _ in Formatter().parse(template))
    return re.fullmatch("".join(parts), name) is not None
