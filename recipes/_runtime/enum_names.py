"""Handles members of a ``(str, Enum)`` class that are used as names, headers or ids.

Such a member has two spellings. ``str()`` and f-strings give ``Topics.ORDERS``, whereas concatenation, ``encode()`` and
JSON give its value, ``orders``. Headers and ids use the value. As a name it is rejected: released versions have stored
data under both spellings, and choosing one would strand the data under the other.
"""

from __future__ import annotations

from enum import Enum


def plain_text(text: str) -> str:
    """Return the value of an enum member as an ordinary string. Any other string keeps its text."""
    return str.__str__(text)


def check_one_spelling(what: str, name: str) -> None:
    """Raise ``TypeError`` if a name is an enum member whose ``str()`` differs from its value, unlike a ``StrEnum``.

    Args:
        what: The name's role, such as "topic name".
    """
    if isinstance(name, Enum) and (formatted := f"{name}") != (value := plain_text(name)):
        raise TypeError(
            f"{what} {formatted}: this enum member is spelled both {formatted!r} and {value!r}; derive its class from "
            f"StrEnum to use {value!r}. If an earlier release has stored data under {formatted!r}, pass that string"
        )
