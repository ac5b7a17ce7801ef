"""Redacts configurations in views of arbitrary keys: the console's key pages, ``undelete`` and ``snapshot diff``.

A configuration can have any key, so only its auxiliary keys show that a value has secrets (:mod:`recipes.config`).
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice

from kvserver.errors import Code
from kvserver.proto.kv_pb2 import KeyValue
from recipes._core.url_passwords import hide_url_passwords, url_passwords
from recipes._runtime.denied_requests import if_permitted
from recipes.client.client import Client
from recipes.client.key_ranges import resolve, to_bytes, to_text
from recipes.client.pagination import list_range
from recipes.client.txn import Get
from recipes.client.types import Json
from recipes.config.admin.config_form import document_format
from recipes.config.documents.document import HIDDEN, HIDDEN_CHANGED, any_text, nest
from recipes.config.documents.history import recorded_secrets
from recipes.config.keys import HISTORY, REFUSED, SCHEMA, STAGED
from recipes.config.secrets.redaction import NOT_SHOWN, Redactor
from recipes.errors import ClientError, CompactedError

PROBES_MAX = 64
"""Keys probed in one txn. Servers allow 128 operations by default."""


class SecretMask:
    """Collects what schemas and versions say about secrets, and renders stored values without them.

    Keys are relative to the clients that are passed in.
    """

    def __init__(self) -> None:
        self._redactors: defaultdict[str, Redactor] = defaultdict(Redactor)
        self._probed: set[tuple[str, int]] = set()

    def learn(self, items: Iterable[KeyValue]) -> None:
        """Note the secrets that any schemas, history entries and canary rollouts among the items declare."""
        for item in items:
            owner, mark = _split(to_text(item.key))
            if mark in (HISTORY, STAGED):
                self._redactors[owner] = self._redactors[owner].with_paths(recorded_secrets(item.value))
            elif mark == SCHEMA:
                self._redactors[owner] = self._redactors[owner].with_schema(_record(item.value) or {})

    async def read(self, client: Client, keys: Iterable[bytes], revisions: Sequence[int] = ()) -> None:
        """Learn from the cluster about the configurations that the keys may belong to.

        Args:
            client: The client.
            keys: The keys that are about to be shown.
            revisions: Earlier revisions to read besides the current one, since the schema may have been deleted.
        """
        owners = {owner for key in keys for owner in _possible_owners(to_text(key))}
        for revision in (*sorted(set(revisions) - {0}), 0):
            waiting = iter([owner for owner in owners if (owner, revision) not in self._probed])
            self._probed.update((owner, revision) for owner in owners)
            # A compacted revision can be skipped, because its values cannot be shown either.
            with suppress(CompactedError):
                while batch := list(islice(waiting, PROBES_MAX)):
                    for owner in await _with_markers(client, batch, revision):
                        await self._read_markers(client, owner, revision)

    async def _read_markers(self, client: Client, owner: str, revision: int) -> None:
        for mark in (HISTORY, STAGED, SCHEMA):
            span = resolve(client.namespace, owner + mark, prefix=mark == HISTORY)
            # Skip a denied read, because the user's role may cover only some of the configuration's auxiliary keys.
            listed = await if_permitted(list_range(client.rpc, *span, revision=revision), None)
            if listed is None:
                continue
            found, _ = listed
            self.learn(KeyValue(key=key[len(client.namespace) :], value=one.value) for key, one in found.items())

    def owners(self, key: bytes) -> list[str]:
        """Return the keys of the known configurations that ``key`` may be part of, starting with the nearest."""
        return [owner for owner in _possible_owners(to_text(key)) if owner in self._redactors]

    def redactor(self, key: str) -> Redactor:
        """Return what was learned about the configuration with this key."""
        return self._redactors[key]

    def render(self, key: bytes, value: bytes, before: bytes | None = None) -> bytes:
        """Return a stored value for display. It is unchanged unless it belongs to a configuration with secrets.

        Args:
            key: The key.
            value: The value.
            before: The value that it is compared with. Secrets that differ from it are marked as changed.
        """
        name = to_text(key)
        owner, mark = _split(name)
        if not value or mark == SCHEMA:
            return value
        has_password = bool(self._redactors) and bool(url_passwords(any_text(value).replace("\\/", "/")))
        redactor = self._redactors.get(owner)
        if redactor is not None and (redactor or has_password):
            if mark:
                return self._render_record(owner, redactor, value)
            old = None if before is None else any_text(before)
            return to_bytes(redactor.render(any_text(value), document_format(redactor.schema, name), old))
        for tree in _parents(name):
            if redactor := self._redactors.get(tree):
                field = json.dumps(nest({key[len(to_bytes(tree)) + 1 :]: b"value"}))
                if HIDDEN in redactor.render(field, "json"):
                    return to_bytes(HIDDEN if before in (None, value) else HIDDEN_CHANGED)
        if has_password and any(tree in self._redactors for tree in _parents(name)):
            return to_bytes(hide_url_passwords(any_text(value)))
        return value

    def render_change(self, key: bytes, old: bytes | None, new: bytes | None) -> tuple[bytes | None, bytes | None]:
        """Return both sides of a diff for display. None means that the key does not exist."""
        return None if old is None else self.render(key, old), None if new is None else self.render(key, new, old)

    def _render_record(self, owner: str, redactor: Redactor, value: bytes) -> bytes:
        """Render a history entry, a canary rollout, a rejection or the last good version."""
        record = _record(value)
        if record is None:
            return to_bytes(NOT_SHOWN)
        format = "json" if record.get("format") == "tree" else document_format(redactor.schema, owner)
        for holder in (record, record.get("replaced")):
            if isinstance(holder, dict) and "document" in holder:
                holder["document"] = redactor.render(str(holder["document"]), format)
        if isinstance(kept := record.get("keys"), dict):
            for name, text in kept.items():
                key = f"{owner}/{name}" if name else owner
                kept[name] = to_text(self.render(to_bytes(key), to_bytes(str(text))))
        # Hide the rejection's reason, because it may quote a secret. The rejected document is not available here, so
        # the secrets to remove are unknown.
        if "reason" in record:
            record["reason"] = "(see kvctl config history)"
        return to_bytes(json.dumps(record, indent=2, ensure_ascii=False))


async def _with_markers(client: Client, owners: list[str], revision: int) -> list[str]:
    """Return the keys that have auxiliary keys, or all of them if one txn cannot tell."""
    probes = [Get(f"{owner}@", prefix=True, keys_only=True, limit=1, revision=revision) for owner in owners]
    try:
        result = await client.txn(then=probes)
    except ClientError as error:
        # Return all candidates if the txn is denied or has too many operations. The server responds with
        # INVALID_ARGUMENT if the txn exceeds its --max-txn-ops.
        if error.code not in (Code.PERMISSION_DENIED, Code.INVALID_ARGUMENT):
            raise
        return owners
    return [owner for index, owner in enumerate(owners) if result.range(index).first is not None]


def _split(key: str) -> tuple[str, str]:
    """Split an auxiliary key into its configuration's key and its mark. Any other key has the mark "".

    >>> _split("app@history/17-ab"), _split("app@refused/@last-good"), _split("ann@example.com")
    (('app', '@history/'), ('app', '@refused/'), ('ann@example.com', ''))
    """
    for mark in (REFUSED, HISTORY, SCHEMA, STAGED):
        owner, found, rest = key.rpartition(mark)
        # A mark that ends in "/" is followed by more text. Any other mark must be at the end of the key.
        is_prefix = mark.endswith("/")
        if found and (is_prefix or not rest):
            return owner, mark
    return key, ""


def _parents(key: str) -> Iterator[str]:
    while key := key.rpartition("/")[0]:
        yield key


def _possible_owners(key: str) -> Iterable[str]:
    owner, mark = _split(key)
    return (owner,) if mark else (key, *_parents(key))


def _record(value: bytes) -> dict[str, Json] | None:
    try:
        record = json.loads(value)
    except (ValueError, RecursionError):
        return None
    return record if isinstance(record, dict) else None
