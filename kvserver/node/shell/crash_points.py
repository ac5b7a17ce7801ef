"""Named failpoints at which a test can kill the process, to verify crash recovery.

A test that builds the server arms one as ``name`` or ``name:n`` (the n-th hit). No production configuration can arm
them. An unarmed point costs one comparison.
"""

from __future__ import annotations

import os
import signal

NAMES = (
    "before_save",
    "after_save",
    "after_save_before_apply",
    "after_answers",
    "after_snapshot_before_marker",
)


class CrashPoints:
    """The crash points of one node; at most one is armed."""

    def __init__(self, armed: str = "") -> None:
        name, _, count = armed.partition(":")
        if name and name not in NAMES:
            raise ValueError(f"no crash point {name!r}; choose from {', '.join(NAMES)}")
        self._name = name
        self._left = int(count or 1)

    def reach(self, name: str) -> None:
        """Kill the process if this crash point is armed and due."""
        if name == self._name:
            self._left -= 1
            if self._left <= 0:
                os.kill(os.getpid(), signal.SIGKILL)
