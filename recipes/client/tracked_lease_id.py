"""A lease ID that reports the keys attached with it.

It is an ``int``, so that ``lease=session.lease_id`` and a blocking session are tracked like ``lease=session``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Self


class TrackedLeaseId(int):
    """The ID of a shared lease as one of its users sees it, which tells that user's keys from those of the others.

    Attributes:
        attach: Called with each absolute key that is put with this ID.
    """

    attach: Callable[[bytes], None]

    def __new__(cls, lease_id: int, attach: Callable[[bytes], None]) -> Self:
        self = super().__new__(cls, lease_id)
        self.attach = attach
        return self

    def __reduce__(self) -> tuple[type[int], tuple[int]]:
        return int, (int(self),)
