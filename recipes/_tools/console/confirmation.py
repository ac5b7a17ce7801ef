"""Confirmation pages for destructive actions."""

from __future__ import annotations

from recipes._tools.console.formatting import readable
from recipes._tools.console.request_context import Page, RequestContext

SURE = "sure"
"""The form field that holds the confirmation."""


def ask(ctx: RequestContext, question: str, consequence: str, *, button: str, name: str = "") -> Page | None:
    """Return a confirmation page, or None if the user has already confirmed.

    The page resubmits the original form with the confirmation added.

    Args:
        ctx: The request for the action.
        question: The page's heading.
        consequence: A description of the action's effect.
        button: The label of the confirm button.
        name: Text that the user must type to confirm. By default the button is enough.
    """
    answer = ctx.form.text(SURE)
    if answer and answer == (readable(name) or "yes"):
        return None
    details = {
        "consequence": consequence,
        "button": button,
        "name": readable(name),
        "is_wrong": bool(answer),
        "fields": [(field, value) for field, value in ctx.form.items() if field not in ("_xsrf", SURE)],
    }
    return Page("confirm.html", question, details)
