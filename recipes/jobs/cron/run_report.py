"""How the program of a run ended: JSON at the end of the time's record, which readers that do not know it pass over."""

from __future__ import annotations

import json
from typing import NamedTuple


class RunReport(NamedTuple):
    """What is kept of a program's run.

    Attributes:
        began: When it really began, in UTC by the servers' clocks.
        exit_code: As a shell reports it.
        output: The end of its output and error output.
        interrupted: Whether it was told to end, so that even the code 0 is no success.
    """

    began: str
    exit_code: int
    output: str
    interrupted: bool = False

    @property
    def failed(self) -> bool:
        """Whether the work does not count as done."""
        return self.interrupted or self.exit_code != 0

    def encode(self) -> str:
        """Return it as one line."""
        return json.dumps(self._asdict(), ensure_ascii=False)

    @classmethod
    def decode(cls, text: str) -> RunReport | None:
        """Return the report in a text; None if it has none, as after a handler in Python."""
        try:
            found = json.loads(text)
            return cls(str(found["began"]), int(found["exit_code"]), str(found["output"]), bool(found["interrupted"]))
        except (ValueError, KeyError, TypeError, OverflowError):
            return None
