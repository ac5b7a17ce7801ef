"""Prevents a rollback from restoring a secret that has since been replaced or removed. No I/O."""

from __future__ import annotations

from typing import NamedTuple

from recipes.client.types import Json
from recipes.config.documents.document import Path, secrets_below
from recipes.config.documents.merging import with_field


class KeptSecrets(NamedTuple):
    """An old document with the secrets of the active one.

    Attributes:
        document: The document.
        changed: The names of the fields whose secrets differ between the two versions.
        unclear: The changed fields whose active secrets could not be copied. They are in a list, whose items may have
            moved, or in a nested object that only one version has.
    """

    document: Json
    changed: list[str]
    unclear: list[str]


def keep_secrets(old: Json, active: Json, secrets: tuple[Path, ...], at: Path = ()) -> KeptSecrets:
    """Return an old document with its secrets replaced by those of the active document.

    >>> keep_secrets({"cents": 1, "pin": "old"}, {"cents": 2, "pin": "new"}, (("pin",),))
    KeptSecrets(document={'cents': 1, 'pin': 'new'}, changed=['pin'], unclear=[])
    """
    if not (isinstance(old, dict) and isinstance(active, dict)):
        is_same = _secrets_in(old, secrets) == _secrets_in(active, secrets)
        names = [] if is_same else [".".join(at) or "the document"]
        return KeptSecrets(old, names, names)
    document: Json = old
    changed = []
    unclear = []
    for name in old | active:
        if old.get(name) == active.get(name) or not (inner := secrets_below(secrets, name)):
            continue
        is_all_secret = () in inner or ("*",) in inner
        if is_all_secret:
            document = with_field(document, (name,), active)
            changed.append(".".join((*at, name)))
            continue
        group = keep_secrets(old.get(name), active.get(name), inner, (*at, name))
        if group.changed:
            document = with_field(document, (name,), {name: group.document})
        changed += group.changed
        unclear += group.unclear
    return KeptSecrets(document, changed, unclear)


def _secrets_in(plain: Json, secrets: tuple[Path, ...]) -> set[str]:
    if () in secrets:
        return set() if plain is None else {repr(plain)}
    parts = plain.items() if isinstance(plain, dict) else enumerate(plain) if isinstance(plain, list) else ()
    return {secret for name, part in parts for secret in _secrets_in(part, secrets_below(secrets, name))}
