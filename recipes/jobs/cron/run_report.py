"""The outcome of a run's program: JSON at the end of the history record, which older readers ignore."""

from __future__ import annotations

import json
from typing import NamedTuple


class RunReport(NamedTuple):
    """The stored outcome of a program.

    Attributes:
        began: The actual start time, in UTC on the server clock.
        exit_code: The exit code, as a shell reports it.
        output: The tail of stdout and stderr.
        interrupted: Whether the program was asked to stop. If so, the run failed even with exit code 0.
    """

    began: str
    exit_code: int
    output: str
    interrupted: bool = False

    @property
    def failed(self) -> bool:
        """Whether the run failed."""
        return self.interrupted or self.exit_code != 0

    def encode(self) -> str:
        """Return the report as one line of JSON."""
        return json.dumps(self._asdict(), ensure_ascii=False)

    @classmethod
    def decode(cls, text: str) -> RunReport | None:
        """Parse a report. Return None if the text has none, as for a Python handler."""
        try:
            found = json.loads(text)
            return cls(str(found["began"]), int(found["exit_code"]), str(found["output"]), bool(found["interrupted"]))
        except (ValueError, KeyError, TypeError, OverflowError):
            return None
