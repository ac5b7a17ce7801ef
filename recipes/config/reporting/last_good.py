"""The record that tells a starting process which version the running ones use instead of the active one. No I/O.

It is stored at :func:`~recipes.config.keys.last_good_key`, and in the cache file. Every published change deletes it. A
direct put does not, so the record names the active version to which it applies.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from recipes.client.key_ranges import to_bytes, to_text
from recipes.config.documents.document import Raw


@dataclass(frozen=True, slots=True)
class LastGood:
    """The fallback version of one configuration key, and any version that the store has lost.

    Attributes:
        active: The active version that the record is about, or 0 if none exists. Releases before 0.16.0 omit it.
        raw: The newest document that a process uses instead of the active one. It is empty if there is none.
        version: The version of that document.
        using: For each service that has rejected the active version, the oldest version that one of its processes uses
            instead, or 0 for the default. A process without a service has the name "".
        lost: The version that was lost when the store was restored or emptied, or 0.
        reverted: The fields in which that version differed from the active one.
    """

    active: int | None = None
    raw: Raw = field(default_factory=dict)
    version: int = 0
    using: Mapping[str, int] = field(default_factory=dict)
    lost: int = 0
    reverted: tuple[str, ...] = ()

    @classmethod
    def decode(cls, value: bytes | None) -> LastGood:
        """Decode a stored record. Return an empty record if the value is missing or malformed."""
        try:
            record = json.loads(value or b"{}")
            return cls(
                None if record.get("active") is None else int(record["active"]),
                {to_bytes(name): to_bytes(text) for name, text in record.get("keys", {}).items()},
                int(record["kept"]) if "keys" in record else 0,
                {service: int(version) for service, version in record.get("using", {}).items()},
                int(record.get("lost", 0)),
                tuple(map(str, record.get("reverted", ()))),
            )
        except (ValueError, KeyError, TypeError, AttributeError):
            return cls()

    @property
    def has_vanished(self) -> bool:
        """Whether the store was emptied or restored, and now has no version of the document at all."""
        return self.lost > 0 and self.active == 0

    def encode(self) -> bytes:
        """Return the value to store."""
        record = {"active": self.active, "using": self.using, "lost": self.lost, "reverted": self.reverted}
        keys = {to_text(name): to_text(value) for name, value in self.raw.items()}
        return json.dumps(record | ({"kept": self.version, "keys": keys} if keys else {})).encode()

    def merged(self, other: LastGood) -> LastGood:
        """Return this record merged with ``other``, which is ignored if it applies to a different active version."""
        if other.active not in (self.active, None):
            return self
        newest = other if other.raw and other.version >= self.version else self
        using = {**other.using, **{name: min(one, other.using.get(name, one)) for name, one in self.using.items()}}
        loss = other if other.lost >= self.lost else self
        return replace(newest, active=self.active, using=using, lost=loss.lost, reverted=loss.reverted)
