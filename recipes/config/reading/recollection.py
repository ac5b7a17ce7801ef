"""Tracks which versions of a configuration were rejected, and which versions the store has lost.

A version is *lost* if this process has seen it, but the store now has an older version or no version, although nothing
was deleted. That happens when the store is restored from a backup, or comes back empty. For later processes, this
information is saved in the cache file and in the store (:mod:`recipes.config.reporting.last_good`).
"""

from __future__ import annotations

import json
from dataclasses import replace

from kvserver.errors import Code
from kvserver.proto import kv_pb2
from kvserver.system.textfile import decode_text
from recipes._core.mirror.file_cache import State
from recipes._runtime.denied_requests import if_permitted
from recipes.client.internals import store_mark
from recipes.client.key_ranges import to_bytes
from recipes.client.transport.store_identity import StoreMark
from recipes.client.types import Json
from recipes.config.documents.document import Raw, nest, read_document
from recipes.config.keys import last_good_key
from recipes.config.reader import ConfigReader
from recipes.config.reading.loader import Candidate
from recipes.config.reporting.last_good import LastGood
from recipes.errors import ClientError, CompactedError


class Recollection:
    """What one process knows about the rejected and the lost versions of one configuration key.

    Args:
        store: Reads the key.
        cached: The contents of the cache file.
        cached_version: The version in the cache file.

    Attributes:
        record: What this process and others have recorded about the active version.
        has_read: Whether the store's record has been read.
    """

    def __init__(self, store: ConfigReader, cached: State, cached_version: Candidate) -> None:
        self._store = store
        self._cache_key = store._client.namespace + to_bytes(last_good_key(store.key))
        self._mark_key = self._cache_key + b"/store"
        self._last = cached_version
        self.record = LastGood.decode(cached[self._cache_key].value if self._cache_key in cached else None)
        self._last_mark = _decode_mark(cached.get(self._mark_key))
        self._mark = self._last_mark
        self._stored = LastGood()
        self.has_read = False

    async def read(self) -> None:
        """Read the ``LastGood`` record that other processes have stored.

        Raises:
            ClientError: The cluster is unreachable.
        """
        client = self._store._client
        result = await if_permitted(client.range(last_good_key(self._store.key)), None)
        if result is not None:
            self._stored = LastGood.decode(result[0].value if len(result) else None)
        else:
            # The user's role may not cover that record. Read the document instead, because the header of any response
            # shows whether the store was replaced.
            result = await client.range(self._store._head, prefix=self._store._format is None, count_only=True)
        self._mark = store_mark(result)
        self.has_read = True

    def follow(self, active: Candidate) -> None:
        """Record a version from the watch. It comes from a real write or deletion, so nothing was lost."""
        self._last = active
        if self.record.active is not None and self.record.active != active.version:
            self.record = LastGood()

    async def compare(self, active: Candidate) -> None:
        """Record a version from a full read, and check whether the store has lost the previous version.

        Raises:
            ClientError: The store could not be read.
        """
        if not self.has_read:
            await self.read()
        record = LastGood(active.version)
        for known in (self.record, self._stored):
            if known.active == active.version:
                record = record.merged(known)
        # If the store was already known to have lost the document, a new document is a deliberate replacement and not a
        # further loss.
        is_replacement = self.record.has_vanished and bool(active.raw)
        if not is_replacement and await self._is_lost(self._last, active):
            loss = LastGood(active.version, lost=self._last.version, reverted=self._changed(self._last.raw, active.raw))
            record = record.merged(loss)
        self.record = record
        self._last = active
        self._last_mark = self._mark
        self._stored = LastGood()
        self.has_read = False

    async def _is_lost(self, last: Candidate, active: Candidate) -> bool:
        if not last.raw or active.version > last.version or active.raw == last.raw:
            return False
        # If the active version has a key or a value that the last version lacked, the store has lost the last version.
        # In an intact store, the version goes down only through a deletion, and a deletion adds no content.
        if not active.raw.items() <= last.raw.items():
            return True
        try:
            is_tree = self._store._format is None
            past = await self._store._client.range(self._store._head, prefix=is_tree, revision=last.version)
        except CompactedError:
            return self._mark.is_restored_since(self._last_mark)
        except ClientError as error:
            if error.code != Code.OUT_OF_RANGE:
                raise
            # This store has not reached the last version's revision, so it has lost that version.
            return True
        return not last.raw.items() <= {item.raw_key[len(self._store._head) :]: item.value for item in past}.items()

    def _changed(self, old: Raw, new: Raw) -> tuple[str, ...]:
        """Name the top-level fields that differ. Values and nested names are omitted, as they may be secret."""
        before, after = self._fields(old), self._fields(new)
        return tuple(str(name) for name in before | after if before.get(name) != after.get(name)) if new else ()

    def _fields(self, raw: Raw) -> dict[str, Json]:
        format = self._store._format
        try:
            plain = nest(raw) if format is None else read_document(decode_text(raw.get(b"", b"")), format)
        except ValueError:
            return {}
        return plain if isinstance(plain, dict) else {}

    def note_rejection(self, service: str, active: int, used: Candidate) -> None:
        """Record that this process has rejected the active version, and runs on ``used`` instead."""
        self.record = LastGood(active, used.raw, used.version, {service: used.version}).merged(self.record)

    def cache_records(self) -> State:
        """Return the records to save in the cache file, so that a later process starts with the same information."""
        values = {self._mark_key: json.dumps(self._last_mark).encode()}
        if self.record.using or self.record.lost:
            values[self._cache_key] = replace(self.record, raw={}).encode()
        return {key: kv_pb2.KeyValue(key=key, value=value) for key, value in values.items()}


def _decode_mark(item: kv_pb2.KeyValue | None) -> StoreMark:
    try:
        return StoreMark() if item is None else StoreMark(*map(int, json.loads(item.value)))
    except (ValueError, TypeError):
        # The value can be malformed if the cache file was edited.
        return StoreMark()
