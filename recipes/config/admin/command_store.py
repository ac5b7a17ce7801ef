"""The store behind ``kvctl config``: it prints its warnings, removes fields, and can stop short of the write."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from functools import partial

from kvserver.system.textfile import BOM, encode_like
from recipes._runtime.serialization import to_value
from recipes.client.client import Client
from recipes.client.txn import Compare, Operation, Put
from recipes.client.types import Json
from recipes.config.admin.processes import LayerReports, read_layer_reports
from recipes.config.documents.document import DocumentFormat, Path, Raw
from recipes.config.documents.history import ConfigVersion
from recipes.config.documents.rollout import StagedRelease, decode_staged
from recipes.config.json_schema.editing import describe_doubts
from recipes.config.json_schema.field_type import PARSED_MARK, has_marks
from recipes.config.json_schema.schema import DOCUMENT_FORMAT_MARK
from recipes.config.reader import Head
from recipes.config.store import ConfigStore, FieldUpdate
from recipes.config.writing.related import Related


class CommandStore(ConfigStore):
    """A :class:`ConfigStore` for one command.

    Args:
        warn: Prints a warning.
        dry_run: Check everything and write nothing. A change then returns the active version.

    Attributes:
        document: The document that the change stored or would store. None if it changed nothing.
        canary: For an edit that changes a canary rollout too, its document before and after.
        caveats: Further warnings, which are printed once the change has passed its checks.
        keeps_encoding: Whether writes keep the stored encoding. Clear it to store a file, whose encoding may be new.
    """

    _is_command = True

    def __init__(
        self,
        client: Client,
        key: str,
        *,
        format: DocumentFormat | None,
        tree: bool,
        warn: Callable[[str], None],
        dry_run: bool,
    ) -> None:
        super().__init__(client, key, format=format, tree=tree)
        self._print_warning = warn
        self._dry_run = dry_run
        self.document: str | None = None
        self.canary: tuple[str, str] | None = None
        self.caveats: list[str] = []
        self.keeps_encoding = True
        self._snapshot: Head | None = None
        self._known_related: Related | None = None
        self._read_ahead: Head | None = None

    @property
    def is_tree(self) -> bool:
        """Whether the configuration has one key per field."""
        return self._format is None

    @property
    def format(self) -> DocumentFormat:
        """The format in which documents are passed and returned."""
        return self._format or "json"

    async def has_recorded_format(self) -> bool:
        """Return whether the stored schema names this store's format. The next read reuses the state read here."""
        self._read_ahead = await super()._read(None)
        return self._read_ahead.schema.get(DOCUMENT_FORMAT_MARK) == self.format

    async def document_with(self, key: bytes, value: bytes) -> str:
        """Return the document that would result from writing ``value`` to ``key``.

        ``key`` is the document's own key or, in a tree of keys, the key of one field.
        """
        head = await self._read(None)
        return self._unrecorded(head, self._raw_of(head) | {key.removeprefix(self._head): value}).document

    async def snapshot(self) -> ConfigVersion | None:
        """Return the active document, and serve the command's reads from the same state until it attempts its write.

        That is safe because the write is a compare-and-swap. Unlike :meth:`current`, this may omit the author.
        """
        head = await self._read(None)
        self._snapshot = head
        await self._learn_secrets_at(head, None)
        if not head.items:
            return None
        # For a tree of keys, read the history entry, because only that records the types of the values.
        return await self._active(head, None) if self._format is None else self._unrecorded(head)

    async def related(self) -> Related:
        """Return the other layers. They are read once."""
        return self._known_related or await self._related(await self._read(None), None)

    async def _related(self, head: Head, timeout: float | timedelta | None) -> Related:
        if self._known_related is None:
            self._known_related = await super()._related(head, timeout)
        return self._known_related

    async def _read(self, timeout: float | timedelta | None, *, with_reports: bool = False) -> Head:
        ahead, self._read_ahead = self._read_ahead, None
        known = self._snapshot or (None if with_reports else ahead)
        return known or await super()._read(timeout, with_reports=with_reports)

    async def schema(self, *, timeout: float | timedelta | None = None) -> dict[str, Json] | None:
        """Return the stored schema. If the snapshot has none, a read shows whether it is missing or corrupt."""
        if self._snapshot is not None and self._snapshot.schema:
            return self._snapshot.schema
        return await super().schema(timeout=timeout)

    async def outcome(self, version: int, seconds: float) -> LayerReports:
        """Wait for rejections of a version, and return what the processes report."""
        self._snapshot = None
        await self._wait_for_rejections(version, seconds)
        return await read_layer_reports(self)

    async def unset(self, names: Sequence[str], *, why: str, who: str | None, check: bool) -> int:
        """Remove some fields. In all other respects this works like :meth:`update`."""
        basis = await self._read_basis(None)
        related = await self._related(basis.head, None)
        editor = self._editor(related, check)
        paths = partial(editor.paths, dict.fromkeys(names))
        update = FieldUpdate(paths, lambda stored, is_canary: editor.unset(names, stored), check, related)
        write = await self._update(basis, update, why or f"unset {', '.join(names)}", who, None)
        return write.version

    def placeholders(self, values: Mapping[Path, Json]) -> list[str]:
        """Return the secrets that new values would overwrite with a placeholder. Read a snapshot first."""
        return [".".join(path) for at, value in values.items() for path in self._redactor.placeholders(value, at)]

    async def layout_warning(self) -> str:
        """Return a warning if the readers use the other layout, or ""."""
        return self._other_layout(await self._read(None))

    async def ends_rollout(self, document: str, staged: StagedRelease) -> bool:
        """Return whether publishing a document would end a canary rollout."""
        return self._ends_rollout(document.removeprefix(BOM), staged, await self._read(None))

    def _layer_effects(self, head: Head, related: Related, document: str, named: Mapping[Path, Json]) -> list[str]:
        """Add warnings about effects that depend on the application's validators. Only ``kvctl`` shows these."""
        doubts = []
        if named and has_marks(head.schema, PARSED_MARK):
            found = describe_doubts(self._plain(document), named, head.schema, is_yaml=self._format == "yaml")
            doubts = self._redactor.scrub(found, document, self._format or "json")
        return [*super()._layer_effects(head, related, document, named), *doubts]

    def _warn(self, message: str) -> None:
        self._print_warning(message)

    def _writes(self, raw: Raw, head: Head) -> list[Operation]:
        """Encode the new document like the stored one, including any byte order mark."""
        if self.keeps_encoding and self._format and b"" in raw:
            raw = {b"": encode_like(raw[b""].decode(), self._raw_of(head).get(b"", b""))}
        return super()._writes(raw, head)

    async def _commit(
        self,
        entry: ConfigVersion,
        head: Head,
        when: Sequence[Compare],
        then: Sequence[Operation],
        timeout: float | timedelta | None,
    ) -> int | None:
        while self.caveats:
            self._warn(self.caveats.pop(0))
        self._snapshot = None
        self.document = entry.document
        for operation in then:
            if isinstance(operation, Put) and operation.key == self._staged and head.staged and entry.in_force:
                self.canary = head.staged.document, decode_staged(to_value(operation.value), 0).document
        return head.version if self._dry_run else await super()._commit(entry, head, when, then, timeout)
