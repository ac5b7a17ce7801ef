"""What is stored beside a configuration: the entries of its history, and the staged release."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import StrEnum
from hashlib import blake2b
from types import MappingProxyType

import orjson

from recipes._base.arguments import number
from recipes.client.types import KeyValue
from recipes.config.document import DocumentFormat, Path


class Action(StrEnum):
    """What was done to a configuration."""

    PUBLISH = "publish"
    ROLLBACK = "rollback"
    STAGE = "stage"
    """A document was given to some instances, or the rule that says to which was changed."""
    PROMOTE = "promote"
    """The staged document came into force for all."""
    ABORT = "abort"
    """The staged document was withdrawn."""
    PUT = "put"
    """Somebody wrote the key itself; nothing says who."""


@dataclass(frozen=True, slots=True)
class ConfigVersion:
    """One entry of the history.

    Attributes:
        version: The revision at which it was written.
        action: What was done.
        document: The document; of a tree of keys, all of them as JSON.
        who: Who did it.
        when: When, by the clock of who did it; None when nothing says so.
        why: The reason given.
        source: The version whose document this is, for a rollback, a promotion and an abort; else 0.
        secrets: Where the document has secrets.
    """

    version: int
    action: Action
    document: str
    who: str = ""
    when: datetime | None = None
    why: str = ""
    source: int = 0
    secrets: tuple[Path, ...] = ()

    @property
    def in_force(self) -> bool:
        """Whether it was for all instances, not only staged or withdrawn."""
        return self.action not in (Action.STAGE, Action.ABORT)


@dataclass(frozen=True, slots=True)
class Audience:
    """Which instances a staged release is for: those that meet all that is given.

    Attributes:
        percent: This share of the instances, always the same ones, so that raising it only adds some.
        labels: Those that have all of these labels.
    """

    percent: float = 100.0
    labels: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))

    def __post_init__(self) -> None:
        number("percent", self.percent, most=100.0)
        if self.percent == 100 and not self.labels:
            raise ValueError("a staged release is for some: give percent below 100, or labels; publish() is for all")

    def includes(self, key: str, instance: str, labels: Mapping[str, str]) -> bool:
        """Return whether an instance belongs to it.

        >>> half = Audience(percent=50)
        >>> sum(half.includes("config/app", f"host-{number}", {}) for number in range(1000))
        507
        """
        if any(labels.get(name) != value for name, value in self.labels.items()):
            return False
        digest = blake2b(f"{key}\0{instance}".encode("utf-8", "surrogateescape"), digest_size=8).digest()
        return int.from_bytes(digest, "big") / 2.0**64 * 100 < self.percent

    def __str__(self) -> str:
        parts = [f"{self.percent:g} %"] if self.percent < 100 else []
        return ", ".join((*parts, *(f"{name}={value}" for name, value in sorted(self.labels.items()))))


@dataclass(frozen=True, slots=True)
class StagedRelease:
    """A document that only some instances use.

    Attributes:
        version: The revision at which it was staged, or its audience changed last.
        base: The version in force when it was staged.
        document: The document.
        audience: Who uses it.
        who: Who staged it.
        when: When.
        why: The reason given.
        secrets: Where the document has secrets.
    """

    version: int
    base: int
    document: str
    audience: Audience
    who: str
    when: datetime
    why: str
    secrets: tuple[Path, ...] = ()


def encode_entry(entry: ConfigVersion, format: DocumentFormat | None, replaced: ConfigVersion | None) -> bytes:
    """Return the value of a history key.

    Args:
        entry: The entry; its version is the key's create revision and is not written.
        format: How the document is written; None for a tree of keys.
        replaced: What was in force before, if it has no entry of its own.
    """
    record: dict[str, object] = {
        "action": entry.action.value,
        "who": entry.who,
        "when": (entry.when or datetime.now(UTC)).isoformat(timespec="seconds"),
        "why": entry.why,
        "format": format or "tree",
        "document": entry.document,
    }
    if entry.source:
        record["source"] = entry.source
    if entry.secrets:
        record["secrets"] = entry.secrets
    if replaced is not None:
        record["replaced"] = {"version": replaced.version, "document": replaced.document}
    return orjson.dumps(record, option=orjson.OPT_INDENT_2)


def decode_entry(item: KeyValue) -> tuple[ConfigVersion, ConfigVersion | None]:
    """Return an entry, and the version that it keeps for want of one of its own.

    Raises:
        ValueError: the key holds no entry.
    """
    record = _object(item)
    secrets = _paths(record.get("secrets"))
    entry = ConfigVersion(
        item.create_revision,
        Action(str(record.get("action"))),
        str(record.get("document")),
        str(record.get("who") or ""),
        datetime.fromisoformat(str(record.get("when"))),
        str(record.get("why") or ""),
        _whole(record.get("source")),
        secrets,
    )
    replaced = record.get("replaced")
    if not isinstance(replaced, dict):
        return entry, None
    return entry, ConfigVersion(
        _whole(replaced.get("version")), Action.PUT, str(replaced.get("document")), secrets=secrets
    )


def encode_staged(staged: StagedRelease) -> bytes:
    """Return the value of the staged release's key."""
    return orjson.dumps(
        {
            "percent": staged.audience.percent,
            "labels": dict(staged.audience.labels),
            "base": staged.base,
            "who": staged.who,
            "when": staged.when.isoformat(timespec="seconds"),
            "why": staged.why,
            "secrets": staged.secrets,
            "document": staged.document,
        },
        option=orjson.OPT_INDENT_2,
    )


def decode_staged(value: bytes, version: int) -> StagedRelease:
    """Read the staged release.

    Raises:
        ValueError: the value is no staged release.
    """
    record = orjson.loads(value)
    labels = record.get("labels") if isinstance(record, dict) else None
    if not isinstance(labels, dict):
        raise ValueError("the staged release is no JSON object with labels")
    return StagedRelease(
        version,
        _whole(record.get("base")),
        str(record.get("document")),
        Audience(float(record.get("percent")), {str(name): str(label) for name, label in labels.items()}),
        str(record.get("who") or ""),
        datetime.fromisoformat(str(record.get("when"))),
        str(record.get("why") or ""),
        _paths(record.get("secrets")),
    )


def _object(item: KeyValue) -> dict[str, object]:
    record = orjson.loads(item.value)
    if not isinstance(record, dict):
        raise ValueError(f"{item.key} is no entry of a history")
    return record


def _whole(value: object) -> int:
    return value if isinstance(value, int) else 0


def _paths(value: object) -> tuple[Path, ...]:
    if not isinstance(value, Iterable):
        return ()
    return tuple(tuple(map(str, path)) for path in value if isinstance(path, list) and path)
