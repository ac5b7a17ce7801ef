"""Asking before something is done that hurts when it was not meant."""

from __future__ import annotations

from recipes.console.formatting import readable
from recipes.console.request_context import Page, Visit

SURE = "sure"
"""The field with the answer."""


def ask(visit: Visit, question: str, consequence: str, *, button: str, name: str = "") -> Page | None:
    """Return a page that says what will happen and asks; None when the visitor has agreed.

    The form comes back with all its fields, and with the answer.

    Args:
        visit: The change that was asked for.
        question: What is about to be done, as a question.
        consequence: What will happen.
        button: What is on the button that agrees.
        name: What has to be typed to agree; without one the button will do.
    """
    answer = visit.form.text(SURE)
    if answer and answer == (readable(name) or "yes"):
        return None
    details = {
        "consequence": consequence,
        "button": button,
        "name": readable(name),
        "is_wrong": bool(answer),
        "fields": [(field, value) for field, value in visit.form.items() if field not in ("_xsrf", SURE)],
    }
    return Page("confirm.html", question, details)
