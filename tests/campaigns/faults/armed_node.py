"""A server process that is started with an armed crash point."""

from __future__ import annotations

import sys

from tests.support.processes import NodeProcess


class ArmedNode(NodeProcess):
    """A node that dies at the crash point named in its environment."""

    def command(self) -> list[str]:
        """Return the command line."""
        arguments = super().command()[3:]
        return [sys.executable, "-m", "tests.campaigns.faults.armed", *arguments]
