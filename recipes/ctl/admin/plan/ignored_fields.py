"""Finds the fields of messages that a handler's model ignores, as it does the old name of a renamed field. No I/O.

A schema does not show what aliases and validators read, so each field gets other values, and the model's results are
compared.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import TypeAlias

from recipes.client.types import Json
from recipes.pubsub.subscriber import Message
from recipes.service.topics.subscription import MessageParser

FIELDS_MAX = 500
"""Bounds the work, because a mapping may have other keys in each message."""

NAME_CHARS_MAX = 80

_OTHER_VALUES: tuple[Json, ...] = (None, "another value")

_Path: TypeAlias = tuple[str, ...]


class IgnoredFields:
    """Collects the ignored fields of a subscription's messages. Each field is tried once for each handler.

    Args:
        parser_for: Returns the parser of a message's handler, or None if its kind has none.

    Attributes:
        is_complete: Whether every field could be tried.
    """

    def __init__(self, parser_for: Callable[[Message], MessageParser | None]) -> None:
        self._parser_for = parser_for
        self._tried: set[tuple[MessageParser, _Path]] = set()
        self._ignored: set[_Path] = set()
        self.is_complete = True

    @property
    def names(self) -> set[str]:
        """The dotted names of the outermost ignored fields."""
        outermost = (path for path in self._ignored if path[:-1] not in self._ignored)
        return {".".join(path)[:NAME_CHARS_MAX] for path in outermost}

    def add(self, message: Message) -> None:
        """Try the fields of a message. Raises if it is not JSON, or if the model rejects it."""
        parser = self._parser_for(message)
        if parser is None:
            return
        payload = json.loads(message.value)

        def parse(changed: Json) -> object:
            variant = replace(message, value=json.dumps(changed).encode())
            return parser.parse(variant) if self._parser_for(variant) is parser else None

        original = parse(payload)
        # Give up if parsing the same payload twice gives different results, for example because of a default_factory.
        # The comparison below would not work then.
        if parse(payload) != original:
            self.is_complete = False
            return
        for path, variants in _fields(payload):
            if (parser, path) in self._tried:
                continue
            if len(self._tried) == FIELDS_MAX:
                self.is_complete = False
                return
            self._tried.add((parser, path))
            # If the model rejects a changed value, it evidently reads the field, so the field is not ignored.
            with suppress(Exception):
                if all(parse(variant) == original for variant in variants):
                    self._ignored.add(path)


def _fields(payload: Json) -> Iterator[tuple[_Path, list[Json]]]:
    """Yield each field's path, and copies of the payload with other values in it. A list's first item stands for all.

    >>> next(_fields([{"a": 1}, 2]))
    (('a',), [[{'a': None}, 2], [{'a': 'another value'}, 2]])
    """
    if isinstance(payload, list) and payload:
        for path, variants in _fields(payload[0]):
            yield path, [[variant, *payload[1:]] for variant in variants]
    elif isinstance(payload, dict):
        for name, value in payload.items():
            yield (name,), [{**payload, name: other} for other in _OTHER_VALUES]
            for path, variants in _fields(value):
                yield (name, *path), [{**payload, name: variant} for variant in variants]
