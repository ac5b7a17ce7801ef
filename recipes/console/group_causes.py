"""Puts the state of a stuck consumer group into words, for the console and for ``kvctl``."""

from __future__ import annotations

from recipes.console.formatting import length, many
from recipes.console.queue_causes import Cause
from recipes.inventory.group_state import NO_MEMBER, GroupState
from recipes.inventory.growth import memberless_advice


def group_cause(namespace: str, topic: str, group: str, state: GroupState) -> Cause | None:
    """Return why a group's messages are not handled, or None if they are."""
    if not state.is_stuck:
        return None
    detail = f"{many(state.waiting, 'message is', 'messages are')} waiting, the oldest for {oldest_age(state)}"
    if state.name == NO_MEMBER:
        return Cause(state.name, "has no member", detail, memberless_advice(namespace, topic, group))
    advice = "Check “kvctl problems” and the members' logs. If a handler hangs, restart it, and give it a timeout=."
    return Cause(state.name, "makes no progress", detail, advice)


def oldest_age(state: GroupState) -> str:
    """Format the age of a group's oldest waiting message; empty if it has none."""
    return "" if state.oldest_seconds is None else length(max(1.0, state.oldest_seconds))
