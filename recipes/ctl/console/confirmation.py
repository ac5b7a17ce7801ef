"""Confirmation pages for destructive actions."""

from __future__ import annotations

import unicodedata
from collections.abc import Sequence

from recipes.ctl.console.diff import Line
from recipes.ctl.console.formatting import readable
from recipes.ctl.console.request_context import Page, RequestContext

SURE = "sure"
"""The form field that holds the confirmation."""

SEEN = "seen"
"""The form field that identifies the state which the confirmation page showed, to detect later changes."""


def is_confirmed(ctx: RequestContext, name: str = "") -> bool:
    """Return whether the form was submitted from a confirmation page, with ``name`` typed in if one is required."""
    return _as_seen(ctx.form.text(SURE)) == _as_seen(readable(name) or "yes")


def _as_seen(name: str) -> str:
    """Normalize a name for comparison, ignoring what a user cannot see: special spaces and zero-width joiners."""
    return "".join(letter for letter in unicodedata.normalize("NFKC", name) if letter.isprintable())


def ask(
    ctx: RequestContext,
    question: str,
    consequence: str,
    *,
    button: str,
    name: str = "",
    seen: str = "",
    lines: Sequence[Line] | None = None,
) -> Page | None:
    """Return a confirmation page, or None if the user has already confirmed.

    The page resubmits the original form with the confirmation added.

    Args:
        ctx: The request for the action.
        question: The page's heading.
        consequence: A description of the action's effect.
        button: The label of the confirm button.
        name: Text that the user must type to confirm. By default the button is enough.
        seen: Identifies the state that the action applies to. If it changes, the user is asked again.
        lines: A diff to show.
    """
    answer = ctx.form.text(SURE)
    has_changed = is_confirmed(ctx, name) and ctx.form.text(SEEN) != seen
    if is_confirmed(ctx, name) and not has_changed:
        return None
    fields = [(field, value) for field, value in ctx.form.items() if field not in ("_xsrf", SURE, SEEN)]
    details = {
        "consequence": consequence,
        "button": button,
        "name": readable(name),
        "is_wrong": bool(answer) and not has_changed,
        "has_changed": has_changed,
        "lines": lines,
        "fields": [*fields, (SEEN, seen)],
    }
    return Page("confirm.html", question, details, status=409 if has_changed else 200)
