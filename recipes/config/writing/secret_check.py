"""Warns when a write copies one of this process's own secrets into the store. No I/O.

A secret in the settings that no stored document contains has come from the environment, a file or a placeholder. The
editor usually recognizes such a value and leaves it out. This check covers the writes in which it does not, such as
one after the secret's file has been rotated. It never fails a write or changes its result.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Generic, Self, cast

import pydantic

from recipes._base.loggers import get_logger
from recipes._base.serialization import is_secret, parts_of
from recipes.client.types import Json
from recipes.config.documents.document import HIDDEN, field_at, redact, walk
from recipes.config.model.binding import Model, to_plain
from recipes.config.model.schema_generator import is_settings
from recipes.config.reading.loader import LoadedConfig, Loader
from recipes.errors import OutcomeUnknownError

logger = get_logger(__name__)

_UNSET = "remove the value with `kvctl config unset`, or set its placeholder again"


class SecretCheck(Generic[Model]):
    """A context manager around one write. On exit, it warns of what :meth:`inspect` found, unless the write failed."""

    def __init__(self, loader: Loader[Model], in_use: LoadedConfig[Model] | None, remedy: str = _UNSET) -> None:
        self._loader = loader
        self._settings = loader.default if in_use is None else in_use.model
        self._raws = () if in_use is None else in_use.raws
        self._remedy = remedy
        self._fields: list[str] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self._fields and (error is None or isinstance(error, OutcomeUnknownError | asyncio.CancelledError)):
            logger.warning(
                "configuration %s: this write %s a secret of this process in clear text in %s, which overrides the "
                "environment and secret files: %s, and replace the secret, because the history keeps it; to store a "
                "secret on purpose, pass it to update() as a str",
                self._loader.binding.key,
                "stored" if error is None else "may have stored",
                ", ".join(self._fields),
                self._remedy,
            )

    def inspect(self, document: Callable[[], Json], source: object, known: object) -> None:
        """Check a new document, which was made from the objects in ``source``. No text in ``known`` is reported."""
        try:
            self._fields = self._find(document, source, known)
        except Exception as error:  # The application's objects can hold anything, and the write must still succeed.
            logger.info("%s: secrets were not checked: %s", self._loader.binding.key, type(error).__name__)

    def _find(self, document: Callable[[], Json], source: object, known: object) -> list[str]:
        paths = self._loader.binding.secrets()
        if not paths or not (written := _secrets(source)):
            return []
        own = (written & _secrets(self._settings)) - _secrets(self._loader.default, skips_settings=True)
        stored = _texts([known, *(layer.plain for layer in self._loader.inherited(self._raws))])
        # A validator may strip or split a stored text, so a secret that is a part of one counts as stored too.
        joined = "\n".join(stored)
        if not (own := {secret for secret in own - stored if secret not in joined}):
            return []
        # Only secret fields count, because an ordinary one, such as a user's name, can equal a password.
        plain = document()
        fields = [path for path, shown in walk(redact(plain, paths)) if shown == HIDDEN]
        return [".".join(path) for path in fields if own & _texts(field_at(plain, path))]


def _texts(data: object) -> set[str]:
    """Return the strings and numbers inside dicts and lists, as text."""
    return {str(value) for _, value in walk(cast(Json, data)) if isinstance(value, str | int | float)}


def _secrets(value: object, *, skips_settings: bool = False) -> set[str]:
    """Return the secrets inside a value, except those in the unset or excluded fields of a pydantic model."""
    found: set[str] = set()
    pending = [value]
    seen: set[int] = set()
    for one in pending:  # The list keeps the values alive, so that their ids stay unique.
        if is_secret(one):
            found |= _texts(to_plain(one))
        elif id(one) not in seen and not (skips_settings and is_settings(type(one))):
            seen.add(id(one))
            parts = parts_of(list(one) if isinstance(one, set | frozenset) else one, excluded=False) or {}
            given = one.model_fields_set if isinstance(one, pydantic.BaseModel) else parts
            pending += [part for name, part in parts.items() if name in given]
    return found
