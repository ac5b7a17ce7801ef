"""Checks a new value of one key. A key that belongs to a configuration gets the checks of that configuration."""

from __future__ import annotations

from recipes._runtime.denied_requests import if_permitted
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes, to_text
from recipes.config.admin.command_store import CommandStore
from recipes.config.admin.config_form import recorded_form
from recipes.config.documents.document import DocumentFormat, any_text, format_of, nest, read_document
from recipes.config.internals import check_replacement
from recipes.config.json_schema.editing import UNDECIDED
from recipes.config.json_schema.schema import SchemaReport
from recipes.ctl.console import values
from recipes.ctl.inventory.secret_mask import SecretMask
from recipes.ctl.inventory.summaries import as_text
from recipes.ctl.operations.config_checks import check_document, check_values
from recipes.errors import ConfigInvalidError


class KeyChecks:
    """The checks for the values of one key.

    Attributes:
        format: The format in which the key's value would be parsed.
    """

    def __init__(self, key: bytes, store: CommandStore | None) -> None:
        self._key = key
        self._store = store
        self.format: DocumentFormat = format_of(to_text(key)) if store is None or store.is_tree else store.format

    @classmethod
    async def read(cls, client: Client, key: bytes, mask: SecretMask) -> KeyChecks:
        """Return the checks for a key, including those of its configuration. ``mask`` must have read the key."""
        for owner in (owner for owner in mask.owners(key) if owner and not owner.endswith("/")):
            form = await recorded_form(client, owner)
            if form is None:
                continue
            is_field = form.is_tree and key.startswith(to_bytes(f"{owner}/"))
            is_document = key == to_bytes(owner) and (form.is_ambiguous or not form.is_tree)
            if is_field or is_document:
                store = CommandStore(
                    client, owner, format=form.format, tree=is_field, warn=lambda _: None, dry_run=True
                )
                return cls(key, store)
        return cls(key, None)

    async def refuse_accidents(self, new: bytes) -> None:
        """Apply the checks that ``kvctl config`` and the configuration's editor apply.

        Raises:
            ConfigInvalidError: The value would destroy settings.
        """
        if self._store is not None:
            # Skip the checks if they are denied. They read the configuration's auxiliary keys, and the user's role may
            # cover only the document.
            await if_permitted(self._check(self._store, new), None)

    async def _check(self, store: CommandStore, new: bytes) -> None:
        old = await store.snapshot()
        document = await store.document_with(self._key, new)
        if store.is_tree:
            # Check only the edited field for placeholders, as `kvctl config set` does. If all fields were checked and
            # two held a placeholder, each would block the repair of the other.
            field = self._key.removeprefix(to_bytes(f"{store.key}/"))
            check_values(store, {(): nest({field: new}, is_strict=False)})
            try:
                await check_replacement(store, document)
            except ConfigInvalidError as error:
                # The usual advice is to add the missing fields, but this editor writes only one key at a time.
                raise ConfigInvalidError(
                    f"not stored: this key alone would reset other values that the program declares for {store.key}: "
                    "change it on the page Configurations, whose editor stores all of its fields together",
                    reason=error.reason,
                ) from None
        else:
            await check_document(store, old, document)

    async def warnings(self, old: bytes | None, new: bytes) -> list[str]:
        """Return the reasons why programs may not accept a value."""
        store = self._store
        is_document = store is not None and not store.is_tree
        # Decide whether the new value is expected to parse in `self.format`. "json" is also the default for any key
        # without a file extension, so expect JSON only if the old value was JSON too.
        has_format = self.format != "json" or values.show(old or b"", self._key).kind == "JSON"
        if is_document or (has_format and as_text(new) is not None):
            try:
                read_document(any_text(new), self.format)
            except ValueError as error:
                return [f"The value is no longer valid {self.format.upper()}: {error}."]
        return [] if store is None else await if_permitted(self._schema_warnings(store, new), [])

    async def _schema_warnings(self, store: CommandStore, new: bytes) -> list[str]:
        try:
            return schema_warnings(await store.check(await store.document_with(self._key, new)))
        except ConfigInvalidError as error:
            return [f"The value was not checked against the schema: {error}."]


def schema_warnings(report: SchemaReport) -> list[str]:
    """Return the warnings in a schema report."""
    unknown = [
        f"Unknown field {name}" + (f": did you mean {meant}?" if meant else ".")
        for name, meant in report.unknown_fields.items()
    ]
    repeated = [f"Duplicate field {name}: the last value wins." for name in report.repeated_fields]
    errors = [f"Applications would reject it: {problem}." for problem in report.problems]
    return [*errors, *unknown, *repeated, *(f"{advice} ({UNDECIDED})." for advice in report.advice)]
