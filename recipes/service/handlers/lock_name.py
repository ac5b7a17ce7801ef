"""The lock name of a call to a ``@locked`` function, built from a template and the call's arguments."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from string import Formatter
from typing import Any

from recipes._base.loggers import get_logger
from recipes.service.handlers.handler_signature import HandlerSignature

logger = get_logger(__name__)

_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]{6,16}>")


def has_memory_address(text: str) -> bool:
    """Return whether a text contains the default ``repr`` of an object."""
    return _ADDRESS.search(text) is not None


class LockNameTemplate(Formatter):
    """A ``str.format`` template over a function's parameters and extra keywords.

    ``/`` in a value is percent-encoded, because lock ``a`` also waits for lock ``a/b``. So is ``%``, which keeps
    different values apart.

    Raises:
        ValueError: The template is malformed or names something that is not a parameter.
    """

    def __init__(self, template: str, signature: HandlerSignature) -> None:
        self._template = template
        self._has_warned = False
        self._label = f"{signature.label}: lock name {template!r}"
        try:
            fields = [field for _, field, _, _ in self.parse(template) if field is not None]
        except ValueError as error:
            raise ValueError(f"{self._label}: {error}") from None
        parameters = signature.public.parameters.values()
        self._keywords = next((one.name for one in parameters if one.kind is one.VAR_KEYWORD), None)
        for field in fields:
            name = re.split(r"[.\[]", field)[0]
            # Only a call shows what **kwargs holds. Django's method_decorator first tries such a function.
            may_be_keyword = self._keywords is not None and name.isidentifier()
            if name not in signature.public.parameters and not may_be_keyword:
                known = ", ".join(f"{{{name}}}" for name in signature.public.parameters)
                fix = f"use one of {known}" if known else "the function has no parameters"
                raise ValueError(f"{self._label} has the unknown placeholder {{{field}}}; {fix}")

    def fill(self, arguments: Mapping[str, Any]) -> str:
        """Return the lock name for a call.

        Raises:
            TypeError: A value would be formatted as its memory address, which differs between processes, or a
                keyword is missing.
        """
        keywords = {} if self._keywords is None else arguments[self._keywords]
        return self.vformat(self._template, (), {**keywords, **arguments})

    def get_value(self, key: int | str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> object:
        """Return the argument for a placeholder."""
        if key not in kwargs:
            raise TypeError(
                f"{self._label}: the call has no keyword {key!r}; pass it by name, or apply @locked directly to a "
                "function with that parameter"
            )
        return kwargs[str(key)]

    def format_field(self, value: object, format_spec: str) -> str:
        """Format and escape one value."""
        text = format(value, format_spec)
        if text == object.__repr__(value):
            raise TypeError(
                f"{self._label}: a {type(value).__name__} has no stable text; use an attribute, such as its id"
            )
        if has_memory_address(text) and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "%s contains a memory address, so the lock excludes no other process; use an attribute, such as an id",
                self._label,
            )
        return text.replace("%", "%25").replace("/", "%2F")
