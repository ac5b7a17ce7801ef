"""Configuration history entries and their encoding."""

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
    """The kind of change that a history entry records."""

    PUBLISH = "publish"
    ROLLBACK = "rollback"
    STAGE = "stage"
    """A canary rollout was started, or its audience was changed."""
    PROMOTE = "promote"
    """The canary version became active for all instances."""
    ABORT = "abort"
    """The canary rollout was aborted."""
    PUT = "put"
    """The key was written with a plain put, so the author is unknown."""


@dataclass(frozen=True, slots=True)
class ConfigVersion:
    """An entry in a configuration's history.

    Attributes:
        version: The revision at which the entry was written.
        action: The kind of change.
        document: The document. A tree of keys is represented as JSON.
        who: The author.
        when: The time of the change by the author's clock, or None if unknown.
        why: The reason given by the author.
        source: For a rollback, promotion or abort, the version that the document came from. Otherwise 0.
        secrets: The paths of the secret fields.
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
        """Whether this version was active for all instances, as opposed to staged or aborted."""
        return self.action not in (Action.STAGE, Action.ABORT)


@dataclass(frozen=True, slots=True)
class Audience:
    """The instances that a canary rollout targets. An instance must match both criteria.

    Attributes:
        percent: The percentage of instances. Selection is stable, so raising it only adds instances.
        labels: Labels that an instance must have.
    """

    percent: float = 100.0
    labels: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))

    def __post_init__(self) -> None:
        number("percent", self.percent, most=100.0)
        if self.percent == 100 and not self.labels:
            raise ValueError("a canary rollout needs percent below 100, or labels; use publish() for all instances")

    def includes(self, key: str, instance: str, labels: Mapping[str, str]) -> bool:
        """Return whether the audience includes an instance.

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
    """A canary rollout: a document that only some instances use.

    Attributes:
        version: The revision at which it was staged or its audience last changed.
        base: The version that was active when it was staged.
        document: The document.
        audience: The targeted instances.
        who: The author.
        when: The time it was staged.
        why: The reason given by the author.
        secrets: The paths of the secret fields.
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
    """Encode a history entry.

    Args:
        entry: The entry. Its version is not written, because it is the key's create revision.
        format: The document format, or None for a tree of keys.
        replaced: The previously active version, if it has no entry of its own.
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
    """Return a history entry and, if it embeds one, the unrecorded version that it replaced.

    Raises:
        ValueError: The value is not a history entry.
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
    """Encode a canary rollout."""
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
    """Decode a canary rollout.

    Raises:
        ValueError: The value is not a canary rollout.
    """
    record = orjson.loads(value)
    labels = record.get("labels") if isinstance(record, dict) else None
    if not isinstance(labels, dict):
        raise ValueError("the canary rollout is not a JSON object with labels")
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
        raise ValueError(f"{item.key} is not a history entry")
    return record


def _whole(value: object) -> int:
    return value if isinstance(value, int) else 0


def _paths(value: object) -> tuple[Path, ...]:
    if not isinstance(value, Iterable):
        return ()
    return tuple(tuple(map(str, path)) for path in value if isinstance(path, list) and path)
