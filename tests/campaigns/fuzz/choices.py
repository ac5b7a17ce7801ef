"""Turns a fuzzer's bytes into decisions, so that it reaches the code behind checksums and length fields."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TypeVar

T = TypeVar("T")


class Choices:
    """Consumes bytes from the front. Once they are used up, every number is 0."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._position = 0

    def __bool__(self) -> bool:
        return self._position < len(self._data)

    def take(self, size: int) -> bytes:
        """Return up to ``size`` bytes."""
        self._position += size
        return self._data[self._position - size : self._position]

    def byte(self) -> int:
        """Return a number below 256."""
        return int.from_bytes(self.take(1), "big")

    def pick(self, options: Sequence[T]) -> T:
        """Return one of the options."""
        return options[self.byte() % len(options)]

    def blob(self) -> bytes:
        """Return the bytes that :func:`blob` has encoded."""
        return self.take(self.byte())

    def rest(self) -> bytes:
        """Return all remaining bytes."""
        return self.take(len(self._data))


def blob(data: bytes) -> bytes:
    """Encode up to 255 bytes for a seed input."""
    return bytes([len(data)]) + data


def pieces(data: bytes, size: int) -> Iterator[bytes]:
    """Split data as a network might."""
    return (data[start : start + size] for start in range(0, len(data), size))
