"""Finds the secrets in an instance of the application's model, so that a callback's error can be logged without them.

It reads the instance, not the stored document, because a secret may also come from the environment or the default.
"""

from __future__ import annotations

import traceback
from collections.abc import Iterable, Iterator
from typing import cast

from pydantic import Secret, SecretBytes, SecretStr

from recipes.config.documents.document import Path, secrets_below
from recipes.config.documents.model_tree import declared_fields, parts_of
from recipes.config.json_schema.redaction import without_secrets

_ALL_SECRET: tuple[Path, ...] = ((),)


class RedactedError(Exception):
    """Replaces an exception that may quote a secret. It shows that exception's traceback, without the secret."""


def redacted(error: BaseException, secrets: Iterable[str]) -> BaseException:
    """Return the exception to log: the error itself, unless its traceback contains a secret."""
    text = "".join(traceback.format_exception(error)).rstrip()
    scrubbed = without_secrets(text, secrets)
    return error if scrubbed == text else RedactedError(f"secrets were removed from this error:\n{scrubbed}")


def without_text(error: BaseException) -> BaseException:
    """Return the exception to log if the secrets are unknown: it has only the error's type and traceback."""
    text = f"the text of this {type(error).__name__} was removed, because it may contain a secret"
    return RedactedError(text).with_traceback(error.__traceback__)


def secrets_in(value: object, paths: tuple[Path, ...], _inside: tuple[int, ...] = ()) -> Iterator[str]:
    """Yield the texts of the secrets in a value.

    Args:
        value: A model, or a part of one.
        paths: The fields that the schema marks as secret. A value such as a ``SecretStr`` is secret in any field.

    >>> list(secrets_in({"host": "db", "pin": 1234, "keys": [SecretStr("abc")]}, (("pin",),)))
    ['1234', 'abc']
    """
    if id(value) in _inside:
        return
    inside = (*_inside, id(value))
    if isinstance(value, SecretStr | SecretBytes | Secret):
        # This is pydantic's own method, which all three classes share. A subclass's method might block or raise.
        yield from secrets_in(Secret.get_secret_value(cast("Secret[object]", value)), _ALL_SECRET, inside)
    elif (parts := parts_of(list(value) if isinstance(value, set | frozenset) else value)) is not None:
        fields = declared_fields(value)
        for name, part in parts.items():
            key = fields[name].key if name in fields else name
            yield from secrets_in(part, secrets_below(paths, key), inside)
    elif () in paths:
        yield from _spellings(value)


def _spellings(secret: object) -> list[str]:
    if isinstance(secret, bytes):
        return [secret.decode(errors="replace"), repr(secret)[2:-1]]
    is_text_or_number = isinstance(secret, str | int | float) and not isinstance(secret, bool)
    return [str(secret)] if is_text_or_number else []
