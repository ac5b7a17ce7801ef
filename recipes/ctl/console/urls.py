"""Building and parsing URLs. No I/O.

Keys can contain arbitrary bytes, so arguments round-trip even if they are not valid UTF-8.
"""

from __future__ import annotations

import re
from base64 import urlsafe_b64decode
from collections.abc import Mapping
from contextlib import suppress
from urllib.parse import parse_qsl, quote_from_bytes

from recipes.client.key_ranges import to_bytes, to_text

Argument = str | bytes | int | None

BASE64 = ".base64"
"""The name suffix of a form field whose binary value is Base64-encoded."""

NUMBER_MAX = 2**63 - 1
"""The largest revision that the protocol can carry."""


class RequestError(Exception):
    """An invalid request. The message is shown to the user.

    Attributes:
        status: The HTTP status.
    """

    def __init__(self, text: str, status: int = 400) -> None:
        super().__init__(text)
        self.status = status


def address(path: str, arguments: Mapping[str, Argument]) -> str:
    r"""Build a URL, omitting arguments that are None or empty.

    >>> address("/keys", {"key": b"app/\xff", "revision": 7, "old": None})
    '/keys?key=app/%FF&revision=7'
    """
    parts = [f"{name}={quote_from_bytes(_raw(value), safe='/:,@')}" for name, value in arguments.items() if value]
    return path + ("?" + "&".join(parts) if parts else "")


def base_path(header: str) -> str | None:
    """Return the base path in a proxy's prefix header, or None if it is not a plain path.

    >>> base_path("/console/"), base_path(""), base_path("//example.org"), base_path("/a/..")
    ('/console', '', None, None)
    """
    return header.removesuffix("/") if re.fullmatch(r"(/[\w~-][\w.~-]*)*/?", header, re.ASCII) else None


def _raw(value: Argument) -> bytes:
    return to_bytes(str(value) if isinstance(value, int) else value or b"")


class Query:
    r"""Parsed query arguments or form fields.

    >>> query = Query("key=app/%FF&revision=7&old=x")
    >>> query.raw("key"), query.number("revision"), query.text("missing")
    (b'app/\xff', 7, '')
    >>> query.number("old")
    Traceback (most recent call last):
    recipes.ctl.console.urls.RequestError: old=x: expected an integer
    """

    def __init__(self, text: str | bytes) -> None:
        encoded = text.decode("latin-1") if isinstance(text, bytes) else text
        try:
            pairs = parse_qsl(encoded, keep_blank_values=True, errors="surrogateescape", max_num_fields=1000)
        except ValueError:
            raise RequestError("The request has too many fields.") from None
        self._values: dict[str, list[str]] = {}
        for name, value in pairs:
            # A field with invalid Base64 keeps the suffix in its name, so that `raw` can report the error.
            if name.endswith(BASE64):
                with suppress(ValueError):
                    name, value = name.removesuffix(BASE64), to_text(urlsafe_b64decode(value))
            self._values.setdefault(name, []).append(value)

    def __contains__(self, name: str) -> bool:
        return name in self._values

    def items(self) -> list[tuple[str, str]]:
        """Return all arguments with their values."""
        return [(name, value) for name, values in self._values.items() for value in values]

    def encode(self) -> str:
        """Return the arguments as a query string."""
        return "&".join(
            f"{quote_from_bytes(to_bytes(name))}={quote_from_bytes(to_bytes(value))}" for name, value in self.items()
        )

    def names(self) -> list[str]:
        """Return the names of all arguments."""
        return list(self._values)

    def text(self, name: str, default: str = "") -> str:
        """Return an argument as a string. If it is repeated, the last value wins."""
        return self._values.get(name, [default])[-1]

    def texts(self, name: str) -> list[str]:
        """Return all values of an argument."""
        return self._values.get(name, [])

    def raw(self, name: str) -> bytes:
        """Return an argument as bytes.

        Raises:
            RequestError: The argument is invalid Base64.
        """
        if name + BASE64 in self:
            raise RequestError(f"{name}{BASE64}: invalid Base64")
        return to_bytes(self.text(name))

    def number(self, name: str, default: int = 0) -> int:
        """Return an argument as a non-negative integer, or the default if it is missing or empty.

        Thousands separators are accepted, because the pages show numbers with them.

        Raises:
            RequestError: The argument is not such an integer.
        """
        text = self.text(name)
        if not text:
            return default
        if not re.fullmatch(r" *([0-9]+|[0-9]{1,3}(,[0-9]{3})+) *", text):
            raise RequestError(f"{name}={text}: expected an integer")
        if len(text) > 30 or (number := int(text.replace(",", ""))) > NUMBER_MAX:
            raise RequestError(f"{name}={text}: expected an integer of at most {NUMBER_MAX}")
        return number
