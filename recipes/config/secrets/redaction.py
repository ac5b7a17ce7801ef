"""Renders documents and messages for people, without their secrets. No I/O.

Whatever shows a document calls :meth:`Redactor.render`. In a configuration with secret fields or a password in a URL,
it hides:

- the password of each URL;
- the secret fields, YAML values that an alias or a merge key connects to them, and mappings that have one as a key;
- fields that the schema lacks and that are named like a secret: typos, wrong indentation, unused YAML anchors;
- values that contain a secret of the same document, such as a URL with the password;
- comments and overridden duplicates, because the document is serialized again;
- all of a document that cannot be parsed.

A copy of a secret is recognised only if the secret has at least six characters. A field stays redacted after the model
stops declaring it as secret, and after a change has replaced its YAML alias with a copy.
"""

from __future__ import annotations

import difflib
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import reduce

import yaml

from recipes._core.url_passwords import hide_url_credentials, hide_url_passwords, url_passwords
from recipes.client.types import Json
from recipes.config.documents.document import (
    HIDDEN,
    HIDDEN_CHANGED,
    DocumentFormat,
    Path,
    has_field,
    is_inside,
    read_document,
    redact,
    secrets_below,
    to_plain,
    walk,
    write_document,
)
from recipes.config.documents.syntax import Loader
from recipes.config.json_schema.schema import Schema, unknown_fields
from recipes.config.secrets.secret_fields import field_name, secret_paths

NOT_SHOWN = "(not shown: the document has secrets and cannot be parsed to redact them)\n"

COPY_CHARS_MIN = 6
"""A shorter secret occurs in other values by chance, so they are not treated as copies of it."""

TYPO_SIMILARITY_MIN = 0.75
"""How similar an unknown name must be to a secret's name: "passwd" is, "port" is not."""

_SEARCHED_PREFIXES_MAX = 100
"""Searching a long value for this many prefixes is still faster than looking up each of its substrings."""

_YAML_MERGE = "tag:yaml.org,2002:merge"


@dataclass(frozen=True, slots=True)
class Redactor:
    """What is known about the secrets of one configuration. It is false if there are none.

    Attributes:
        paths: The fields that any schema or version marks as secret.
        schema: The schema, which tells declared fields from unknown ones.
    """

    paths: frozenset[Path] = frozenset()
    schema: Schema = field(default_factory=dict)

    def __bool__(self) -> bool:
        return bool(self.paths)

    def with_paths(self, paths: Iterable[Path]) -> Redactor:
        """Return a redactor that also hides these fields."""
        return Redactor(self.paths.union(map(tuple, paths)), self.schema)

    def with_schema(self, schema: Schema) -> Redactor:
        """Return a redactor that also hides the secrets of a schema."""
        return Redactor(self.paths.union(secret_paths(schema)), schema)

    def render(self, document: str, format: DocumentFormat, before: str | None = None) -> str:
        r"""Return a document for display.

        Args:
            document: The document as stored. A tree of keys is represented as JSON.
            format: Its format.
            before: The document that it is compared with. Secrets that differ from it are marked as changed.

        >>> Redactor().with_paths([("pin",)]).render("spare: &p 12\npin: *p  # was 11", "yaml")
        'spare: <secret>\npin: <secret>\n'
        """
        if not self and not _has_url_password(document, format):
            return document
        secrets = self.with_paths(self.detached(before or "", document, format))._secrets_in(document, format)
        if secrets is None:
            return NOT_SHOWN
        old = None if before is None else self._secrets_in(before, format)
        return write_document(secrets.shown(None if old is None else old.plain), format)

    def detached(self, before: str, document: str, format: DocumentFormat | None) -> list[Path]:
        """Return the fields that were YAML aliases of a secret in ``before``, but are plain copies in ``document``."""
        # Ignore a parse error. A version that cannot be parsed is never shown, so it cannot reveal a secret.
        with suppress(ValueError):
            if self and format == "yaml" and "*" in before:
                _, plain = (read_document(one, format) for one in (before, document))
                old, new = (_secret_nodes(one, tuple(self.paths)) for one in (before, document))
                return sorted(path for path in old - new if path and has_field(plain, path))
        return []

    def scrub(self, messages: Sequence[str], document: str, format: DocumentFormat) -> list[str]:
        """Return messages about a document without its secrets, which an application's validator may quote.

        >>> Redactor().with_paths([("pin",)]).scrub(["pin: 12 is too short"], '{"pin": 12}', "json")
        ['pin: <secret> is too short']
        """
        secrets = self._secrets_in(document, format) if messages else None
        return list(messages if secrets is None else map(secrets.scrub, messages))

    def restore(self, edited: str, stored: str, format: DocumentFormat) -> str:
        """Return an edited rendering of ``stored`` with the secrets in place of their placeholders.

        Raises:
            ValueError: The text cannot be parsed, or it is unclear which secret a placeholder stands for.
        """
        if edited.strip() == self.render(stored, format).strip():
            return stored
        has_secrets = self or _has_url_password(stored, format)
        if not has_secrets or HIDDEN not in edited:
            return edited
        secrets = self._secrets_in(stored, format) or _Secrets(None, set(), set())
        plain = read_document(edited, format)
        return write_document(_restored(plain, secrets.shown(None), secrets.plain, ()), format)

    def placeholders(self, plain: Json, at: Path = ()) -> Iterator[Path]:
        """Yield the secret fields and URLs that have a placeholder, in a document or in its part at a path.

        >>> list(Redactor().with_paths([("pin",)]).placeholders({"pin": "<secret>", "hint": "<secret>"}))
        [('pin',)]
        """
        for inner, value in walk(plain):
            if _has_placeholder(value):
                path = (*at, *inner)
                is_url = value not in (HIDDEN, HIDDEN_CHANGED)
                if is_url or () in reduce(secrets_below, path, tuple(self.paths)):
                    yield path

    def _secrets_in(self, document: str, format: DocumentFormat) -> _Secrets | None:
        """Return the secrets of a document, or None if it cannot be parsed."""
        document = document.removeprefix("\ufeff")
        try:
            plain = read_document(document, format)
        except ValueError:
            return None
        # If the document has no fields, such as prose that YAML reads as one string, treat all of it as secret.
        if not isinstance(plain, dict | list):
            return _Secrets(plain, {()}, set())
        names = {field_name(path).casefold() for path in self.paths} - {""}
        paths = (*self.paths, *self._misplaced(plain, names))
        places = set(_placeholders(redact(plain, paths)))
        if format == "yaml" and "*" in document:
            places.update(_secret_nodes(document, paths))
        texts = set()
        for path, value in walk(plain):
            if is_inside(path, places) and type(value) is not bool and isinstance(value, str | int | float):
                texts.add(str(value))
            joined = re.fullmatch(r"(.+?)[:=](.+)", path[-1]) if path else None
            # If the space after the colon is missing, YAML reads {pin:12} as one name, which then contains the secret.
            if joined and joined[1].casefold() in names:
                texts.add(joined[2])
        places.update(_copies(plain, texts))
        for _, value in walk(plain):
            if isinstance(value, str):
                texts.update(url_passwords(value))
        return _Secrets(plain, places, texts - {""})

    def _misplaced(self, plain: Json, names: set[str]) -> Iterator[Path]:
        """Yield the fields that are named like a secret, in the parts of a document that the schema lacks."""
        unknown = set(unknown_fields(plain, self.schema))
        for path, _ in walk(plain) if unknown else ():
            if is_inside(path, unknown):
                name = path[-1].casefold()
                is_similar = difflib.get_close_matches(name, names, 1, TYPO_SIMILARITY_MIN)
                if is_similar or any(secret in name for secret in names):
                    yield path


def without_secrets(text: str, secrets: Iterable[str]) -> str:
    r"""Return a text without these secrets, and without the password of any URL.

    >>> without_secrets("login with hunter2 failed", ["postgresql://shop:hunter2@db/shop"])
    'login with <secret> failed'
    """
    texts = set(secrets)
    for secret in list(texts):
        texts.update(url_passwords(secret))
        # Also hide each line of a multi-line secret such as a private key, because the traceback of an exception group
        # indents the lines.
        texts.update(line for line in secret.splitlines() if len(line) >= COPY_CHARS_MIN)
    return _Secrets(None, set(), texts - {""}).scrub(text)


class _Secrets:
    """The secrets of one document.

    Args:
        plain: The document.
        places: The paths of the values to hide, without wildcards.
        texts: The secret values.
    """

    def __init__(self, plain: Json, places: set[Path], texts: set[str]) -> None:
        self.plain = plain
        self._places = places
        spellings = {one for text in texts for one in (text, repr(text)[1:-1], json.dumps(text)[1:-1])}
        patterns = [
            re.escape(text) if len(text) >= COPY_CHARS_MIN else rf"(?<!\w){re.escape(text)}(?!\w)"
            for text in sorted(spellings, key=len, reverse=True)
        ]
        self._pattern = "|".join(patterns)

    def shown(self, before: Json) -> Json:
        """Return the document with placeholders for secrets. Those that differ from ``before`` are marked changed."""
        old = dict(walk(before))

        def hide(value: Json, path: Path) -> Json:
            if path in self._places:
                return HIDDEN if old.get(path) in (None, value) else HIDDEN_CHANGED
            if isinstance(value, dict):
                return {self._name(name): hide(inner, (*path, name)) for name, inner in value.items()}
            if isinstance(value, list):
                return [hide(item, (*path, str(index))) for index, item in enumerate(value)]
            if isinstance(value, str) and (passwords := url_passwords(value)):
                is_same = url_passwords(str(old.get(path, value))) == passwords
                return hide_url_passwords(value, HIDDEN if is_same else HIDDEN_CHANGED)
            return value

        return hide(self.plain, ())

    def _name(self, name: str) -> str:
        # Mask secrets only in names with ":" or "=", because only those can contain a value. If an ordinary field name
        # were masked, a reader could infer that a secret equals that name.
        return self._replace(name) if re.search("[:=]", name) else name

    def scrub(self, message: str) -> str:
        """Return a message without secret values."""
        place, _, text = message.partition(": ")
        # If the message is a note about a secret that is an ambiguous YAML scalar, replace the whole note. Masking the
        # secret is not enough, because such a note also shows the value in other notations.
        if " YAML 1.1 " in text or " is read as " in text:
            hidden = (".".join(path) + "." for path in self._places)
            if f"{place}.".startswith(tuple(hidden)):
                return f"{place}: the secret is ambiguous in YAML: quote it, or write a plain number"
        return hide_url_credentials(hide_url_passwords(self._replace(message)))

    def _replace(self, text: str) -> str:
        return re.sub(self._pattern, HIDDEN, text) if self._pattern else text


def _copies(plain: Json, secrets: Iterable[str]) -> Iterator[Path]:
    """Yield the path of each value that contains a secret, unless that secret is too short to recognize.

    >>> list(_copies({"key": "s3cret", "start": "s3cret!", "end": "a s3cret", "short": "pin"}, ["s3cret", "pin"]))
    [('key',), ('start',), ('end',)]
    """
    # Index the secrets by their first characters. Searching each value for each secret would take quadratic time if
    # every entry of a mapping has its own secret.
    by_prefix: dict[str, set[str]] = {}
    for secret in secrets:
        if len(secret) >= COPY_CHARS_MIN:
            by_prefix.setdefault(secret[:COPY_CHARS_MIN], set()).add(secret)
    for path, value in walk(plain) if by_prefix else ():
        text = str(value) if isinstance(value, str | int) else ""
        if len(by_prefix) <= _SEARCHED_PREFIXES_MAX:
            groups = [group for prefix, group in by_prefix.items() if prefix in text]
        else:
            pieces = (text[start : start + COPY_CHARS_MIN] for start in range(len(text) - COPY_CHARS_MIN + 1))
            groups = [by_prefix[prefix] for prefix in by_prefix.keys() & pieces]
        if any(text in group for group in groups) or any(secret in text for group in groups for secret in group):
            yield path


def _has_url_password(document: str, format: DocumentFormat) -> bool:
    # Parse JSON before the search, because its raw text may escape slashes, and may have no whitespace to mark the end
    # of a URL.
    if format == "json":
        with suppress(ValueError, RecursionError):
            return any(url_passwords(value) for _, value in walk(json.loads(document)) if isinstance(value, str))
    return bool(url_passwords(document))


def _has_placeholder(value: Json) -> bool:
    return value in (HIDDEN, HIDDEN_CHANGED) or (isinstance(value, str) and HIDDEN in url_passwords(value))


def _placeholders(redacted: Json) -> Iterator[Path]:
    return (path for path, value in walk(redacted) if value == HIDDEN)


def _secret_nodes(document: str, paths: tuple[Path, ...]) -> set[Path]:
    """Return the paths of a YAML document's secrets and of their aliases.

    If an alias of a secret is used as a key, the path is that of the mapping that has the key.
    """

    def visit(node: yaml.Node, secrets: tuple[Path, ...]) -> None:
        if isinstance(node, yaml.MappingNode):
            for key, value in node.value:
                if key.tag != _YAML_MERGE:
                    visit(value, secrets_below(secrets, str(key.value)))
                    continue
                for merged in value.value if isinstance(value, yaml.SequenceNode) else [value]:
                    visit(merged, secrets)
        elif isinstance(node, yaml.SequenceNode):
            for index, item in enumerate(node.value):
                visit(item, secrets_below(secrets, index))
        elif () in secrets:
            node.tag = "tag:yaml.org,2002:str"
            node.value = HIDDEN

    root = yaml.compose(document, Loader)
    if root is None:
        return set()
    visit(root, paths)
    hidden = to_plain(Loader("").construct_document(root))
    return {*_placeholders(hidden), *(path[:-1] for path, _ in walk(hidden) if path[-1:] == (HIDDEN,))}


def _restored(edited: Json, shown: Json, stored: Json, path: Path) -> Json:
    """Replace the placeholders in ``edited``, which was edited from ``shown``, the rendering of ``stored``."""
    if not any(_has_placeholder(value) for _, value in walk(edited)):
        return edited
    # Compare the reprs, because `==` treats 1 and True as equal.
    if repr(edited) == repr(shown):
        return stored
    if _has_placeholder(edited):
        raise ValueError(f"{'.'.join(path)}: it is unclear which secret {HIDDEN} stands for: enter the value")
    if isinstance(edited, dict):
        visible = shown if isinstance(shown, dict) else {}
        real = stored if isinstance(stored, dict) else {}
        return {name: _restored(one, visible.get(name), real.get(name), (*path, name)) for name, one in edited.items()}
    if isinstance(edited, list):
        # List items may have been reordered, so match them by content. An item gets its stored secrets back only if its
        # redacted form is unchanged and unique in the list.
        pairs = list(zip(shown, stored, strict=True)) if isinstance(shown, list) and isinstance(stored, list) else []
        by_rendering: dict[str, list[Json]] = {}
        for visible_item, real_item in pairs:
            by_rendering.setdefault(repr(visible_item), []).append(real_item)
        items = []
        for index, item in enumerate(edited):
            same = by_rendering.get(repr(item), [])
            items.append(same[0] if len(same) == 1 else _restored(item, None, None, (*path, str(index))))
        return items
    return edited
