"""Remembers the secrets in a process's settings that do not come from a stored document. No I/O.

Such an *own secret* comes from the environment, a secret file, or a placeholder such as ``${PASSWORD}`` that a
validator expands. It is still remembered after it has been rotated, because the application may still hold a copy of
the earlier settings. Messages are scrubbed of own secrets (:meth:`recipes.config.model.binding.Binding.known_secrets`),
and writes must not store them (:mod:`recipes.config.writing.secret_check`).
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Sequence
from functools import cache
from typing import Any, NamedTuple

from recipes.client.types import Json
from recipes.config.documents.document import Path, has_field, walk
from recipes.config.secrets.model_secrets import Leaf, leaves_of, placeholder_values
from recipes.config.secrets.redaction import COPY_CHARS_MIN

REMEMBERED_MAX = 10_000
"""The maximum number of remembered secrets. The oldest are dropped.

The limit is needed because a validator may generate a new secret at each reload.
"""


class OwnSecret(NamedTuple):
    """An own secret, or a value that contains an own secret or an expanded variable, such as a URL with a password.

    Attributes:
        path: Its place in a document.
        text: Its value.
        holder: The ``SecretStr`` or similar object that contains it, if there is one.
        has_placeholder: Whether a validator has derived it from a stored value, such as a placeholder.
    """

    path: Path
    text: str
    holder: object
    has_placeholder: bool


def own_secrets_in(
    model: object, paths: tuple[Path, ...], documents: Sequence[Json] | None, from_files: Collection[str]
) -> tuple[list[OwnSecret], list[Leaf]]:
    """Return a model instance's own secrets, and its strings from the environment, files or placeholders.

    Args:
        model: The instance.
        paths: The fields that the schema marks as secret.
        documents: The documents from which it was loaded, or None if the program has created it.
        from_files: The contents of the secret files, which are secret in a field of any type.
    """
    stored = texts_in(list(documents or ()))
    joined = "\n".join(stored)

    @cache
    def variables() -> set[str]:
        return set(os.environ.values())

    def has_input(leaf: Leaf) -> bool:
        return any(has_field(document, leaf.path) for document in documents or ())

    def is_stored(text: str) -> bool:
        # A substring of a stored text also counts as stored, because a validator may strip or split the text. A
        # trailing slash is ignored, because pydantic appends one to a URL without a path.
        return text in stored or text.rstrip("/") in joined

    def is_from_outside(leaf: Leaf, text: str) -> bool:
        # A secret is from outside if a settings class or a validator supplied it, or if it equals an environment
        # variable's value. Any other secret is hard-coded in the program.
        is_from_validator = documents is not None and (leaf.is_set or has_input(leaf))
        return leaf.is_in_settings or is_from_validator or text in variables()

    leaves = [(leaf, text) for leaf in leaves_of(model, paths) for text in leaf.texts[:1]]
    secrets = [(leaf, text) for leaf, text in leaves if leaf.is_secret or (leaf.is_in_settings and text in from_files)]
    own = [(leaf, text) for leaf, text in secrets if not is_stored(text) and is_from_outside(leaf, text)]
    recognizable = {text for _, text in own if len(text) >= COPY_CHARS_MIN}
    # Look for placeholders only among the stored strings that validation has replaced. A string that is still in the
    # settings was not expanded, even if it names a variable.
    replaced = stored.difference(text for _, text in leaves)
    expanded = {text for text in placeholder_values(replaced) if len(text) >= COPY_CHARS_MIN}
    found = [OwnSecret(leaf.path, text, leaf.holder, has_input(leaf)) for leaf, text in own]
    for leaf, text in leaves if recognizable or expanded else ():
        if text not in stored and not leaf.is_secret:
            is_derived = leaf.is_set and text not in recognizable and any(secret in text for secret in recognizable)
            is_expanded = (leaf.is_set or has_input(leaf)) and any(value in text for value in expanded)
            if is_derived or is_expanded:
                found.append(OwnSecret(leaf.path, text, None, is_expanded or has_input(leaf)))
    places = {one.path for one in found}
    # The strings that this function returns are later recognized by object identity. Leave out numbers and single
    # characters, because Python shares those objects.
    texts = (one for one, text in leaves if text not in stored and text[1:] and not isinstance(one.value, int | float))
    return found, [leaf for leaf in texts if leaf.is_in_settings or leaf.path in places]


def texts_in(plain: Json) -> set[str]:
    """Return the strings and numbers inside dicts and lists, as text."""
    return {str(value) for _, value in walk(plain) if isinstance(value, str | int | float)}


class OwnSecrets:
    """The current and former own secrets of one configuration. Thread-safe.

    Attributes:
        loaded: The strings that came from the environment, files or placeholders, by path and ``id()``. Object identity
            distinguishes a string that a caller copies from the settings from an equal one that it chose.
    """

    def __init__(self) -> None:
        self._known: dict[tuple[Path, str], OwnSecret] = {}
        self.loaded: dict[tuple[Path, int], object] = {}

    def remember(self, secrets: Iterable[OwnSecret], loaded: Iterable[Leaf] = ()) -> None:
        """Remember own secrets, and add strings to ``loaded``."""
        self._known.update({(secret.path, secret.text): secret for secret in secrets})
        self.loaded.update({(leaf.path, id(leaf.value)): leaf.value for leaf in loaded})
        tables: list[dict[Any, Any]] = [self._known, self.loaded]
        for table in tables:
            for oldest in list(table)[:-REMEMBERED_MAX]:
                table.pop(oldest, None)

    def at(self, path: Path, text: str) -> OwnSecret | None:
        """Return the secret with this text that a field has or had, if there is one."""
        return self._known.get((path, text))

    def all(self) -> list[OwnSecret]:
        """Return all secrets."""
        return list(self._known.values())
