"""What a storage soak measured, and its verdict."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

MIB = 1 << 20
THIRDS = 3

GROWTH = (3, 5 * MIB)
"""How much higher a peak of the last third may be than that of the middle third: so many budgets plus so many bytes.
A member that kept what is written would grow by 16 budgets."""

LIMITS = {"RSS": (8, 96 * MIB), "disk": (8, 8 * MIB)}
"""The highest peak, likewise."""


@dataclass(slots=True)
class Record:
    """The evidence of one soak.

    Attributes:
        budget: The quota in bytes.
        written: Bytes of the items and messages that were acknowledged, apart from the runaway producer's.
        unread: Checksums of the acknowledged values that no consumer has seen, by queue or topic.
        peaks: The highest bytes in each third of the soak, by member and resource.
        counts: How often things happened.
        errors: Violations that were seen while it ran.
    """

    budget: int
    written: int = 0
    unread: dict[str, set[bytes]] = field(default_factory=dict)
    peaks: dict[tuple[str, str], list[int]] = field(default_factory=dict)
    counts: Counter[str] = field(default_factory=Counter)
    errors: list[str] = field(default_factory=list)

    def sample(self, member: str, resource: str, third: int, size: int) -> None:
        """Note a measurement."""
        peaks = self.peaks.setdefault((member, resource), [0] * THIRDS)
        peaks[third] = max(peaks[third], size)

    def peak(self, resource: str) -> int:
        """Return the most bytes of a resource that any member used."""
        return max(max(peaks) for (_, name), peaks in self.peaks.items() if name == resource)

    def violations(self) -> list[str]:
        """Return every violation."""
        lost = [f"lost: {len(unread)} acknowledged values of {name}" for name, unread in self.unread.items() if unread]
        return [*self.errors, *lost, *self._growth()]

    def _growth(self) -> Iterator[str]:
        for (member, resource), peaks in self.peaks.items():
            if not all(peaks):
                yield f"not measured: {resource} of {member}: {_mebibytes(peaks)}"
            elif peaks[-1] - peaks[-2] > self._bytes(*GROWTH):
                yield f"still growing: {resource} of {member}: {_mebibytes(peaks)}"
            elif max(peaks) > (limit := self._bytes(*LIMITS[resource])):
                yield f"too large: {resource} of {member}: {_mebibytes(peaks)}; the limit is {_mebibytes([limit])}"

    def _bytes(self, budgets: int, more: int) -> int:
        return budgets * self.budget + more

    def __str__(self) -> str:
        return "\n".join(
            [
                f"wrote {_mebibytes([self.written])}, {self.written / self.budget:.1f} times the budget",
                ", ".join(f"{name} {count}" for name, count in sorted(self.counts.items())),
                *(f"{' '.join(name)}, peak of each third: {_mebibytes(peaks)}" for name, peaks in self.peaks.items()),
            ]
        )


def _mebibytes(sizes: list[int]) -> str:
    return ", ".join(f"{size / MIB:.1f}" for size in sizes) + " MiB"
