"""The manual's index of error messages, which is installed with the package so that errors can point to it."""

from __future__ import annotations

import os
import re
from functools import cache

from kvserver.errors import TROUBLESHOOTING

_LISTED_MESSAGE = re.compile(r"^(?:- |  )`([^`]+)`\\$", re.MULTILINE)


@cache
def index_path() -> str:
    """Return where the index is: inside an installed package, or beside the package in a checkout."""
    package = os.path.dirname(__file__)
    for directory in (package, os.path.dirname(package)):
        path = os.path.normpath(os.path.join(directory, TROUBLESHOOTING))
        if os.path.exists(path):
            return path
    return f"kvserver's {TROUBLESHOOTING}"


def pointer() -> str:
    """Return the sentence that sends the reader of an error to the index."""
    return f"For what to do, search for this message in {index_path()}"


def is_listed(message: str) -> bool:
    """Return whether the index has advice for a message. It omits those that state their own fix."""
    try:
        with open(index_path(), encoding="utf-8") as index:
            listed = _LISTED_MESSAGE.findall(index.read())
    except OSError:
        # The package may have been built without the index of messages.
        return False
    return any(all(words in message for words in entry.split("…")) for entry in listed)
