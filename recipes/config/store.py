"""The editors' side of a configuration: every change is one txn on the document, its history and its audit.

All changes compare the version they replace, so that two editors never overwrite each other: the later one gets a
:class:`~recipes.errors.ConfigConflictError`, reads again, and decides. An answer that gets lost does no harm, the entry
in the history tells whether the change happened (:mod:`recipes.client.idempotent_writes`).

Keys and values: :mod:`recipes.config`.
"""

from __future__ import annotations

import json
import logging
import secrets
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from kvserver.system.textfile import decode_text
from recipes._base.arguments import author
from recipes._base.serialization import Storable, to_value
from recipes.client.background import call_user_code
from recipes.client.idempotent_writes import commit_once
from recipes.client.txn import Compare, Delete, ModRevision, Operation, Put
from recipes.config.binding import Binding, is_settings, raw_of
from recipes.config.document import write_document
from recipes.config.keys import refusals_prefix
from recipes.config.reader import MARK, ConfigReader, Head
from recipes.config.records import (
    Action,
    Audience,
    ConfigVersion,
    StagedRelease,
    encode_entry,
    encode_staged,
)
from recipes.errors import ConfigConflictError, ConfigInvalidError

logger = logging.getLogger(__name__)

DOCUMENT_BYTES_MAX = 400 * 1024
"""A change stores the new document, its entry, and perhaps the old one, in a txn of at most 1.5 MiB."""

TREE_FIELDS_MAX = 50
"""A change writes every field and deletes those that are gone, in a txn of at most 128 operations."""


class ConfigStore(ConfigReader):
    """A configuration as its editors see it.

    Args:
        client: The client.
        key: The document's key, or with ``tree`` what the fields' keys begin with.
        format: How the document is written; by default what the key ends with (``.yaml``, ``.toml``), else JSON.
        tree: A key per field instead of one document; documents given and returned are then JSON.
        secrets: Where documents have secrets, as ``ConfigVersion.secrets``; by default what the last change said.

    ::

        store = ConfigStore(kv, "config/app")
        version = await store.publish('{"pool_size": 8}', why="more load")
        print(await store.diff(version))
        await store.rollback(version, why="it was the network")
    """

    # changing

    async def publish(
        self,
        document: Storable,
        *,
        why: str = "",
        who: str | None = None,
        expect_version: int | None = None,
        timeout: float | timedelta | None = None,
    ) -> int:
        """Store a new document; return its version.

        Args:
            document: The document; a dict, a dataclass or a pydantic model is written in the configuration's format.
            why: The reason, for the history.
            who: Who does it; user and host by default.
            expect_version: The version that the document is meant to replace, 0 for "there is none"; by default the
                version in force at the time of the call.
            timeout: Seconds to try; the client's default when None.

        Raises:
            ConfigInvalidError: the document is not written in its format, or too large.
            ConfigConflictError: another version is in force.
            OutcomeUnknownError: the time passed, and it may or may not have been stored.
        """
        text = await call_user_code(self._text, document)
        return await self._change(Action.PUBLISH, text, 0, why, who, expect_version, timeout)

    async def rollback(
        self,
        version: int,
        *,
        why: str = "",
        who: str | None = None,
        expect_version: int | None = None,
        timeout: float | timedelta | None = None,
    ) -> int:
        """Store an old version's document as a new version; return that.

        Args:
            version: The old version.
            why: The reason; likewise the others as in :meth:`publish`.

        Raises:
            LookupError: the history does not have it (any more).
            ConfigConflictError: another version than the expected one is in force.
        """
        old = await self.version(version, timeout=timeout)
        return await self._change(Action.ROLLBACK, old.document, version, why, who, expect_version, timeout)

    async def _change(
        self,
        action: Action,
        document: str,
        source: int,
        why: str,
        who: str | None,
        expect_version: int | None,
        timeout: float | timedelta | None,
        *,
        when: Sequence[Compare] = (),
        also: Sequence[Operation] = (),
    ) -> int:
        """Put a document in force."""
        document = document.removeprefix(MARK)
        raw = self._raw(document)
        head = await self._read(timeout)
        expected = head.version if expect_version is None else expect_version
        if head.version != expected:
            raise self._conflict(expected)
        entry = self._entry(action, document, source, why, who, head)
        gone = [item.raw_key for item in head.items if item.raw_key[len(self._head) :] not in raw]
        operations: list[Operation] = [Put(self._head + key, value) for key, value in raw.items()]
        operations += [Delete(key) for key in gone]
        operations.append(Delete(refusals_prefix(self.key), prefix=True))
        version = await self._commit(entry, head, (*self._unchanged(expected), *when), (*operations, *also), timeout)
        if version is None:
            raise self._conflict(expected)
        return version

    async def _commit(
        self,
        entry: ConfigVersion,
        head: Head,
        when: Sequence[Compare],
        then: Sequence[Operation],
        timeout: float | timedelta | None,
    ) -> int | None:
        marker = f"{self._history}{time.time_ns() // 1_000_000:013d}-{secrets.token_hex(6)}"
        replaced = self._unrecorded(head) if head.items and not head.recorded else None
        operations = [
            Put(marker, encode_entry(entry, self._format, replaced)),
            *then,
            *(Delete(key) for key in head.surplus),
        ]
        return await commit_once(self._client, marker, operations, when=when, timeout=timeout)

    def _unchanged(self, version: int) -> tuple[Compare, ...]:
        if self._format is None:
            return (ModRevision(self._head, prefix=True) < version + 1,)
        return (ModRevision(self._head) == version,)

    def _conflict(self, expected: int) -> ConfigConflictError:
        was = f"no longer at version {expected}" if expected else "there already"
        return ConfigConflictError(f"{self.key} is {was}: somebody else changed it; read it and try again")

    def _text(self, document: Storable) -> str:
        if isinstance(document, str):
            return document
        if is_settings(type(document)):  # without what came from the environment
            return Binding(self.key, type(document), self._format).write(document)
        try:
            if isinstance(document, bytes):
                return decode_text(document)
            return write_document(json.loads(to_value(document)), self._format or "json")
        except ValueError as error:
            raise ConfigInvalidError(f"the new {self.key} cannot be written: {error}", reason=str(error)) from None

    def _raw(self, document: str) -> dict[bytes, bytes]:
        self._plain(document)
        try:
            raw = raw_of(document, self._format)
        except ValueError as error:
            raise ConfigInvalidError(f"the new {self.key} cannot be read: {error}", reason=str(error)) from None
        size = len(document.encode())
        if size > DOCUMENT_BYTES_MAX or len(raw) > TREE_FIELDS_MAX:
            reason = f"{size} bytes, {len(raw)} keys; {DOCUMENT_BYTES_MAX} bytes and {TREE_FIELDS_MAX} keys are allowed"
            raise ConfigInvalidError(f"the new {self.key} is too large: {reason}", reason=reason)
        return raw

    def _entry(
        self, action: Action, document: str, source: int, why: str, who: str | None, head: Head
    ) -> ConfigVersion:
        known = self._secrets
        if known is None:
            known = head.latest.secrets if head.latest is not None else ()
        return ConfigVersion(
            0, action, document, author() if who is None else who, datetime.now(UTC), why, source, known
        )

    # staged releases

    async def staged(self, *, timeout: float | timedelta | None = None) -> StagedRelease | None:
        """Return the staged release, None when there is none."""
        return (await self._read(timeout)).staged

    async def stage(
        self,
        document: Storable,
        *,
        percent: float = 100.0,
        labels: Mapping[str, str] | None = None,
        why: str = "",
        who: str | None = None,
        timeout: float | timedelta | None = None,
    ) -> int:
        """Give a document to some instances only; return its version. It replaces an earlier staged release.

        Args:
            document: The document; a dict, a dataclass or a pydantic model is written in the configuration's format.
            percent: To this share of the instances.
            labels: To those that have all of these labels.
            why: The reason; likewise the others as in :meth:`publish`.

        Raises:
            ConfigInvalidError: the document is not written in its format, or too large.
            ConfigConflictError: somebody else staged, promoted or aborted meanwhile.
        """
        audience = Audience(percent, dict(labels or {}))
        document = (await call_user_code(self._text, document)).removeprefix(MARK)
        self._raw(document)
        head = await self._read(timeout)
        entry = self._entry(Action.STAGE, document, 0, f"for {audience}" + (f": {why}" if why else ""), who, head)
        assert entry.when is not None
        staged = StagedRelease(0, head.version, document, audience, entry.who, entry.when, why, entry.secrets)
        return await self._settle(entry, head, Put(self._staged, encode_staged(staged)), timeout)

    async def widen(
        self,
        *,
        percent: float = 100.0,
        labels: Mapping[str, str] | None = None,
        who: str | None = None,
        timeout: float | timedelta | None = None,
    ) -> int:
        """Change whom the staged release is for; return its new version. The arguments are those of :meth:`stage`.

        Raises:
            LookupError: there is none.
            ConfigConflictError: somebody else staged, promoted or aborted meanwhile.
        """
        audience = Audience(percent, dict(labels or {}))
        head, staged = await self._staged_release(timeout)
        entry = self._entry(Action.STAGE, staged.document, staged.version, f"now for {audience}", who, head)
        changed = replace(staged, audience=audience)
        return await self._settle(entry, head, Put(self._staged, encode_staged(changed)), timeout)

    async def promote(self, *, why: str = "", who: str | None = None, timeout: float | timedelta | None = None) -> int:
        """Put the staged document in force for all, and end the staged release; return the new version.

        Raises:
            LookupError: there is none.
            ConfigConflictError: another version came into force since it was staged. Abort it, and stage anew.
        """
        _, staged = await self._staged_release(timeout)
        return await self._change(
            Action.PROMOTE,
            staged.document,
            staged.version,
            why,
            who,
            staged.base,
            timeout,
            when=[ModRevision(self._staged) == staged.version],
            also=[Delete(self._staged)],
        )

    async def abort(self, *, why: str = "", who: str | None = None, timeout: float | timedelta | None = None) -> None:
        """End the staged release; its instances go back to what all others use.

        Raises:
            LookupError: there is none.
            ConfigConflictError: somebody else staged, promoted or aborted meanwhile.
        """
        head, staged = await self._staged_release(timeout)
        entry = self._entry(Action.ABORT, staged.document, staged.version, why, who, head)
        await self._settle(entry, head, Delete(self._staged), timeout)

    async def _settle(
        self, entry: ConfigVersion, head: Head, change: Operation, timeout: float | timedelta | None
    ) -> int:
        """Change the staged release, if it is still as it was read."""
        seen = 0 if head.staged is None else head.staged.version
        version = await self._commit(entry, head, [ModRevision(self._staged) == seen], [change], timeout)
        if version is None:
            raise ConfigConflictError(f"somebody else changed the staged release of {self.key}; read it and try again")
        return version

    async def _staged_release(self, timeout: float | timedelta | None) -> tuple[Head, StagedRelease]:
        head = await self._read(timeout)
        if head.staged is None:
            raise LookupError(f"{self.key} has no staged release")
        return head, head.staged
