"""The lock name of a call to a ``@locked`` function, built from a template and the call's arguments."""

from __future__ import annotations

import re
from collections.abc import Mapping
from string import Formatter
from typing import Any

from recipes.service.handler_signature import HandlerSignature


class LockNameTemplate(Formatter):
    """A ``str.format`` template over a function's parameters.

    ``/`` in a value is percent-encoded, because lock ``a`` also waits for lock ``a/b``. So is ``%``, which keeps
    different values apart.

    Raises:
        ValueError: The template is malformed or names something that is not a parameter.
    """

    def __init__(self, template: str, signature: HandlerSignature) -> None:
        self._template = template
        self._label = f"{signature.label}: lock name {template!r}"
        try:
            fields = [field for _, field, _, _ in self.parse(template) if field is not None]
        except ValueError as error:
            raise ValueError(f"{self._label}: {error}") from None
        for field in fields:
            if re.split(r"[.\[]", field)[0] not in signature.public.parameters:
                known = ", ".join(f"{{{name}}}" for name in signature.public.parameters)
                fix = f"use one of {known}" if known else "the function has no parameters"
                raise ValueError(f"{self._label} has the unknown placeholder {{{field}}}; {fix}")

    def fill(self, arguments: Mapping[str, Any]) -> str:
        """Return the lock name for a call.

        Raises:
            TypeError: A value would be formatted as its memory address, which differs between processes.
        """
        return self.vformat(self._template, (), arguments)

    def format_field(self, value: object, format_spec: str) -> str:
        """Format and escape one value."""
        text = format(value, format_spec)
        if text == object.__repr__(value):
            raise TypeError(
                f"{self._label}: a {type(value).__name__} has no stable text; use an attribute, such as its id"
            )
        return text.replace("%", "%25").replace("/", "%2F")
