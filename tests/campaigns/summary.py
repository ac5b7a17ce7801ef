"""The line in which a campaign reports its result. ``docs/trust.md`` quotes it unchanged."""

from __future__ import annotations

PREFIX = "Summary: "


def print_summary(text: str) -> None:
    """Report the result, in a phrase that fits a table cell."""
    print(PREFIX + text, flush=True)


def find_summary(output: str) -> str:
    """Return the summaries in a campaign's output, or an empty string."""
    return "; ".join(line.removeprefix(PREFIX) for line in output.splitlines() if line.startswith(PREFIX))
