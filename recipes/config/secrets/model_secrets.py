"""Finds the secrets in an instance of the application's model, and removes them from errors. No I/O.

It reads the instance, not the stored document, because a secret may also come from the environment or the default. It
calls no method of the application's own classes, which might block or raise.
"""

from __future__ import annotations

import os
import re
import traceback
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from enum import Enum
from types import MappingProxyType
from typing import Any, NamedTuple, cast

from pydantic import BaseModel, RootModel, Secret, SecretBytes, SecretStr
from pydantic.fields import FieldInfo

from recipes.config.documents.document import Path, secrets_below
from recipes.config.documents.model_tree import SCALARS, declared_fields, is_settings, parts_of
from recipes.config.secrets.redaction import without_secrets

_ALL_SECRET: tuple[Path, ...] = ((),)

_VALUE_PACKAGES = frozenset(
    {"datetime", "decimal", "fractions", "ipaddress", "pathlib", "pydantic", "pydantic_core", "uuid"}
)
"""The packages whose types, such as URLs, pydantic parses from text."""


class RedactedError(Exception):
    """Replaces an exception that may quote a secret. It shows that exception's traceback, without the secret."""


class Leaf(NamedTuple):
    """A scalar value inside a model instance, and where it was found.

    Attributes:
        value: The value.
        path: Its place in a document.
        secrets: The paths of the secret fields, relative to ``path``. The empty path marks the value itself.
        holder: The ``SecretStr`` or similar object that contains it, if there is one.
        is_set: Whether the nearest enclosing pydantic field was set explicitly, and not left at its default.
        is_in_settings: Whether it is in a field that was set on a pydantic-settings class, as by the environment.
    """

    value: object
    path: Path = ()
    secrets: tuple[Path, ...] = ()
    holder: object = None
    is_set: bool = False
    is_in_settings: bool = False

    @property
    def is_secret(self) -> bool:
        """Whether the value has a secret type, or lies in a secret field."""
        return () in self.secrets

    @property
    def texts(self) -> list[str]:
        """The forms in which the value may appear in a message or a document. The first is the form in a document."""
        value = self.value
        if type(value) in (str, int, float):
            return [str(value)]
        if isinstance(value, bytes | bytearray):
            return [value.decode(errors="replace"), repr(bytes(value))[2:-1]]
        if isinstance(value, str):
            return [str.__str__(value)]
        is_number = isinstance(value, int | float) and not isinstance(value, bool)
        return [str(value)] if is_number or _is_parsed(value) else []


def redacted(error: BaseException, secrets: Iterable[str]) -> BaseException:
    """Return the exception to log: the error itself, unless its traceback contains a secret."""
    text = "".join(traceback.format_exception(error)).rstrip()
    scrubbed = without_secrets(text, secrets)
    return error if scrubbed == text else RedactedError(f"secrets were removed from this error:\n{scrubbed}")


def without_text(error: BaseException) -> BaseException:
    """Return the exception to log if the secrets are unknown: it has only the error's type and traceback."""
    text = f"the text of this {type(error).__name__} was removed, because it may contain a secret"
    return RedactedError(text).with_traceback(error.__traceback__)


def secrets_in(value: object, paths: tuple[Path, ...]) -> Iterator[str]:
    """Yield the texts of the secrets in a value.

    Args:
        value: A model, or a part of one.
        paths: The fields that the schema marks as secret. A value such as a ``SecretStr`` is secret in any field.

    >>> list(secrets_in({"host": "db", "pin": 1234, "keys": [SecretStr("abc")]}, (("pin",),)))
    ['1234', 'abc']
    """
    return (text for leaf in leaves_of(value, paths) if leaf.is_secret for text in leaf.texts)


def default_secrets(kind: type, paths: tuple[Path, ...]) -> Iterator[str]:
    """Yield the secrets in the defaults of a model's class. This calls the factories of its secret fields."""
    fields = getattr(kind, "model_fields", None) or getattr(kind, "__dataclass_fields__", {})
    # In a dataclass, pydantic's `Field(...)` is stored as the field's default, so unwrap it.
    fields = {name: one.default if isinstance(one.default, FieldInfo) else one for name, one in fields.items()}
    defaults = {name: field.default for name, field in fields.items()}
    for name in fields.keys() & {path[0] for path in paths if path}:
        if callable(factory := fields[name].default_factory):
            # A factory that fails has no secret to hide, and the validation has reported its error.
            with suppress(Exception):
                defaults[name] = factory()
    return secrets_in(defaults, paths)


def placeholder_values(secrets: Iterable[str]) -> Iterator[str]:
    """Yield the values of the environment variables that are named in these texts, as a validator may expand them."""
    names = re.findall(r"\w+", " ".join(secrets))
    return (os.environ[name] for name in names if name in os.environ)


def leaves_of(value: object, secrets: tuple[Path, ...] = (), path: Path = ()) -> Iterator[Leaf]:
    """Yield the scalar values inside an object, at any depth. Circular references are skipped."""
    pending: list[tuple[Leaf, tuple[int, ...]]] = [(Leaf(value, path, secrets), ())]
    while pending:
        node, enclosing = pending.pop()
        children = None if type(node.value) in SCALARS else _children(node)
        if children is None:
            yield node
        elif id(node.value) not in enclosing:
            inside = (*enclosing, id(node.value))
            pending += [(child, inside) for child in reversed(children)]


def _children(node: Leaf) -> list[Leaf] | None:
    """Return the items or fields of a value, or None if it is a scalar."""
    value = node.value
    if isinstance(value, SecretStr | SecretBytes | Secret):
        # Call pydantic's own `get_secret_value`, because a subclass may override that method. The one from `Secret`
        # works for all three classes.
        content = Secret.get_secret_value(cast("Secret[object]", value))
        return [node._replace(value=content, secrets=_ALL_SECRET, holder=value)]
    if isinstance(value, Enum):
        return [node._replace(value=value._value_)]
    if isinstance(value, RootModel):
        return [node._replace(value=value.root)]
    parts = _parts(node)
    if parts is None:
        return None
    fields = declared_fields(value)
    given = value.model_fields_set if isinstance(value, BaseModel) else ()
    has_sources = is_settings(type(value))
    children = []
    for name, part in parts.items():
        key = fields[name].key if name in fields else name
        if isinstance(key, SecretStr | SecretBytes | Secret):
            children.append(node._replace(value=key))
            key = "*"
        is_set = name in given if fields else node.is_set
        is_in_settings = is_set if has_sources else node.is_in_settings
        path = (*node.path, str(key))
        children.append(Leaf(part, path, secrets_below(node.secrets, key), node.holder, is_set, is_in_settings))
    return children


def _parts(node: Leaf) -> dict[Any, object] | None:
    value = node.value
    if isinstance(value, list | tuple | set | frozenset | deque):
        return dict(enumerate(value))
    if isinstance(value, MappingProxyType):
        return dict(value)
    if isinstance(value, BaseModel):
        return (parts_of(value) or {}) | (value.__pydantic_private__ or {})
    if _is_parsed(value) or isinstance(value, str | bytes | int | float | type):
        return None
    parts = parts_of(value)
    if parts is None and node.holder is not None:
        # A secret of the application's own type, such as Secret[Credentials], has its text in its attributes.
        return getattr(value, "__dict__", None)
    return parts


def _is_parsed(value: object) -> bool:
    """Return whether a value has a standard type, such as a URL, whose ``str()`` is the text it was parsed from."""
    owner = next(kind for kind in type(value).__mro__ if "__str__" in vars(kind) or "__repr__" in vars(kind))
    return owner.__module__.partition(".")[0] in _VALUE_PACKAGES
