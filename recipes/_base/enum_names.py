"""Warns when a member of a ``(str, Enum)`` class is used as a name, a header or an id.

Such a member has two spellings. ``str()`` and f-strings give ``Topics.ORDERS``, whereas concatenation, ``encode()`` and
JSON give its value, ``orders``. Released versions have stored both, and choosing one now would strand the data under
the other. So the keys stay as they are, and the warning advises the string that keeps the existing data in use.
"""

from __future__ import annotations

from enum import Enum
from functools import lru_cache

from recipes._base.loggers import get_logger

logger = get_logger("recipes.names")

WARNINGS_MAX = 4096
"""How many warnings are remembered, so that they are not repeated."""

_IN_OUTBOX_ROWS = ("topic name", "queue name", "header name", "header value")
"""An outbox passes these through JSON, so it stores the value where a direct call stores the other spelling."""


def plain_text(text: str) -> str:
    """Return the value of an enum member as an ordinary string. Any other string keeps its text."""
    return str.__str__(text)


def warn_if_enum(what: str, text: object, *, uses_value: bool = False) -> None:
    """Warn once if a text is an enum member with two spellings. A ``StrEnum`` member has only one.

    Hot paths save this call if ``type(text) is str``.

    Args:
        what: The text's role, such as "topic name".
        uses_value: Whether the data is stored under the member's value, and only bookkeeping under the other spelling.
    """
    if not (isinstance(text, str) and isinstance(text, Enum)):
        return
    formatted = f"{text}"
    value = plain_text(text)
    if formatted != value:
        stored, other = (value, formatted) if uses_value else (formatted, value)
        _warn_once(what, stored, other)


@lru_cache(maxsize=WARNINGS_MAX)
def _warn_once(what: str, stored: str, other: str) -> None:
    advice = f"pass the string {stored!r} instead"
    if what in _IN_OUTBOX_ROWS:
        advice += f" (with an outbox, which stores {other!r}, pass the one that your handlers already read)"
    elif what == "service name":
        # The HTTP clients match a URL's host against the member's value, so the URLs must change with the name.
        advice += f" (and use it as the host of each URL that now calls the service as {other!r})"
    logger.warning(
        "the %s is an enum member, whose spellings %r and %r do not match each other; %s, because switching to the "
        "other spelling is a rename, which can repeat or strand work",
        what,
        stored,
        other,
        advice,
    )
