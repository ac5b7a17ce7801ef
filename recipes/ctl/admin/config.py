"""``config``: history, diff, publish, rollback and canary rollouts."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import TypeVar, cast

from kvserver.errors import Code
from kvserver.system.bounded_input import InputTooLargeError, read_file, read_stream
from kvserver.system.textfile import decode_text, readable
from recipes.client.client import Client
from recipes.client.types import Json
from recipes.config.document import DocumentFormat, format_of
from recipes.config.history import ConfigVersion
from recipes.config.keys import schema_key
from recipes.config.reports import ConfigRefusal
from recipes.config.store import DOCUMENT_BYTES_MAX, ConfigStore
from recipes.ctl.core.application import connected, show
from recipes.ctl.core.arguments import pairs_of
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.errors import ClientError, ConfigInvalidError

T = TypeVar("T")


def history(invocation: Invocation) -> None:
    """Print the version history."""
    _arguments(invocation, 1, 1, "one key")
    limit = invocation.flags.number("limit")

    async def read(store: ConfigStore) -> list[dict[str, Json]]:
        rejected: dict[int, list[Json]] = {}
        for refusal in await store.refusals():
            rejected.setdefault(refusal.version, []).append(f"{refusal.instance}: {refusal.reason}")
        return [
            {**_record(store, entry), "refused": rejected.get(entry.version, [])}
            for entry in await store.history(limit=limit)
        ]

    records = _with_store(invocation, read)
    columns = ["version", "action", "when", "who", "why"]
    if any(record["refused"] for record in records):
        columns.append("refused")
    show(invocation, records, columns)
    if not records:
        invocation.eprint(f"there is no configuration at {_full_key(invocation)}{_namespace_hint(invocation)}")


def _record(store: ConfigStore, entry: ConfigVersion) -> dict[str, Json]:
    return {
        "version": entry.version,
        "action": entry.action.value,
        "when": None if entry.when is None else entry.when.isoformat(),
        "who": entry.who,
        "why": entry.why,
        "source": entry.source or None,
        "document": store.show(entry),
    }


def diff(invocation: Invocation) -> None:
    """Print the diff between two versions."""
    _arguments(invocation, 2, 3, "a key, a version, and optionally a second version (default: the active one)")
    old, *others = (_version(word) for word in invocation.words[1:])
    difference = _with_store(invocation, lambda store: store.diff(old, others[0] if others else None))
    if invocation.printer().name == "json":
        show(invocation, [{"diff": difference}], ("diff",))
    elif difference:
        invocation.line(readable(difference, keep="\n\t"))


def publish(invocation: Invocation) -> None:
    """Publish a document as a new version."""
    document = _document(invocation)
    why, who = _reason(invocation)
    expected = invocation.flags.number("expect")
    if expected < 0 and "expect" in invocation.flags.given:
        raise bad_args(f"--expect={expected}: expected a version, or 0 for none")

    async def change(store: ConfigStore) -> int:
        return await store.publish(document, why=why, who=who, expect_version=None if expected < 0 else expected)

    _change(invocation, "published", change, document)


def rollback(invocation: Invocation) -> None:
    """Republish an earlier version."""
    _arguments(invocation, 2, 2, "a key and a version")
    old = _version(invocation.words[1])
    why, who = _reason(invocation)
    _change(invocation, "rolled back", lambda store: store.rollback(old, why=why, who=who))


def stage(invocation: Invocation) -> None:
    """Start a canary rollout."""
    document = _document(invocation)
    why, who = _reason(invocation)
    labels = pairs_of(invocation, "label")
    try:
        percent = float(invocation.flags.text("percent"))
    except ValueError:
        raise bad_args(f"--percent={invocation.flags.text('percent')}: must be above 0 and at most 100") from None

    async def change(store: ConfigStore) -> int:
        return await store.stage(document, percent=percent, labels=labels, why=why, who=who)

    _change(invocation, "staged", change, document)


def promote(invocation: Invocation) -> None:
    """Roll out the staged document to all instances."""
    _arguments(invocation, 1, 1, "one key")
    why, who = _reason(invocation)
    _change(invocation, "promoted", lambda store: store.promote(why=why, who=who))


def abort(invocation: Invocation) -> None:
    """Abort the canary rollout."""
    _arguments(invocation, 1, 1, "one key")
    why, who = _reason(invocation)
    _with_store(invocation, lambda store: store.abort(why=why, who=who))
    _done(invocation, "aborted", None)


def _change(
    invocation: Invocation,
    done: str,
    change: Callable[[ConfigStore], Coroutine[None, None, int]],
    document: str | None = None,
) -> None:
    """Apply a change and report the instances that reject the new version.

    Args:
        invocation: The command.
        done: The action to print, such as "published".
        change: Applies the change and returns the new version.
        document: The new document to validate first, or None if it is already stored.

    Raises:
        CommandError: The change failed, or instances rejected the new version.
    """
    seconds = invocation.flags.seconds("wait")

    async def work(store: ConfigStore) -> tuple[int, list[ConfigRefusal]]:
        has_schema = await _check(invocation, store, document)
        if not has_schema and not invocation.flags.text("namespace") and await store.current() is None:
            invocation.eprint(f"{store.key} is new{_namespace_hint(invocation)}")
        version = await change(store)
        # Without a schema, no application reports rejections.
        return version, await store.wait_refusals(version, seconds=seconds) if has_schema and seconds > 0 else []

    version, refusals = _with_store(invocation, work)
    _done(invocation, done, version)
    if refusals:
        details = "".join(f"\n  {refusal.instance}: {refusal.reason}" for refusal in refusals)
        raise CommandError(
            EXIT_ERROR, f"version {version} was rejected; these instances still use the previous version:{details}"
        )


async def _check(invocation: Invocation, store: ConfigStore, document: str | None) -> bool:
    """Validate the document and warn about fields that would be ignored. Return whether a schema exists.

    Raises:
        CommandError: The document fails schema validation.
    """
    try:
        if document is None:
            return await store.schema() is not None
        report = await store.check(document)
    except ClientError as error:
        if error.code != Code.PERMISSION_DENIED:
            raise
        return False  # write access to the configuration does not imply read access to its schema
    if report.problems and not invocation.flags.on("unchecked"):
        details = "".join(f"\n  {problem}" for problem in report.problems)
        raise CommandError(
            EXIT_ERROR,
            f"not stored: the document does not match the schema in {schema_key(store.key)}:{details}"
            f"\nuse --unchecked to store it anyway",
        )
    for name, meant in report.unknown_fields.items():
        hint = f": did you mean {meant!r}?" if meant else ""
        invocation.eprint(f"warning: unknown field {name!r} has no effect{hint}")
    if document.strip() == "":
        invocation.eprint("warning: the document is empty, so every field has its default")
    for name in report.repeated_fields:
        invocation.eprint(f"warning: duplicate field {name!r}; the last value is used")
    return report.has_schema


def _full_key(invocation: Invocation) -> str:
    return invocation.flags.text("namespace") + invocation.words[0]


def _namespace_hint(invocation: Invocation) -> str:
    """Return a hint that the configuration may be in a namespace."""
    if invocation.flags.text("namespace"):
        return ""
    return ": if the application uses a namespace, pass it with --namespace"


def _with_store(invocation: Invocation, work: Callable[[ConfigStore], Coroutine[None, None, T]]) -> T:
    flags = invocation.flags
    format = flags.text("format")
    if format not in ("", "json", "yaml", "toml"):
        raise bad_args(f"--format={format}: expected json, yaml or toml")

    async def run(client: Client) -> T:
        chosen = cast("DocumentFormat | None", format or None)
        store = ConfigStore(client, invocation.words[0], format=chosen, tree=flags.on("tree"))
        try:
            return await work(store)
        except ConfigInvalidError as error:
            raise CommandError(EXIT_ERROR, f"{error}{_format_hint(invocation)}") from None

    return connected(invocation, run)


def _format_hint(invocation: Invocation) -> str:
    """Return a hint for a validation error if the file's extension implies a different format than the key's."""
    key, *files = invocation.words
    flags = invocation.flags
    if flags.text("format") or flags.on("tree") or not files or invocation.command.name not in ("publish", "stage"):
        return ""
    read_as, written = format_of(key), format_of(files[0])
    if read_as == written:
        return ""
    return (
        f". Programs read {key} as {read_as.upper()}, by the key's extension, but {files[0]} is {written.upper()}: "
        f"publish it as {key}.{written}, or use --format={written} here and format={written!r} in the programs"
    )


def _arguments(invocation: Invocation, least: int, most: int, expected: str) -> None:
    if not least <= len(invocation.words) <= most:
        raise bad_args(f"config {invocation.command.name} takes {expected}")


def _version(word: str) -> int:
    if not word.isascii() or not word.isdecimal() or int(word) == 0:
        raise bad_args(f"invalid version {word!r}: expected a number from 'config history'")
    return int(word)


def _document(invocation: Invocation) -> str:
    _arguments(invocation, 1, 2, "a key and a file, or the document from stdin")
    source = invocation.words[1] if len(invocation.words) > 1 else "-"
    bytes_max = 4 * (DOCUMENT_BYTES_MAX + 1)  # as UTF-32, with a byte order mark
    try:
        return decode_text(read_stream(invocation.stdin, bytes_max) if source == "-" else read_file(source, bytes_max))
    except InputTooLargeError as error:
        raise CommandError(EXIT_ERROR, str(InputTooLargeError(error.filename, DOCUMENT_BYTES_MAX))) from None
    except OSError as error:
        raise CommandError(EXIT_ERROR, f"{source}: {error.strerror or error}") from None
    except ValueError as error:
        raise CommandError(EXIT_ERROR, f"{'the document' if source == '-' else source}: {error}") from None


def _reason(invocation: Invocation) -> tuple[str, str | None]:
    return invocation.flags.text("why"), invocation.flags.text("who") or None


def _done(invocation: Invocation, what: str, version: int | None) -> None:
    if invocation.printer().name == "json":
        show(invocation, [{"key": invocation.words[0], "done": what, "version": version}], ())
    elif version is None:
        invocation.line(f"{invocation.words[0]}: {what}")
    else:
        invocation.line(f"{invocation.words[0]}: {what}, version {version}")
