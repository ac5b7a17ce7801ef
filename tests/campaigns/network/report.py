"""The limits of the disturbances, and the table of the trust page."""

from __future__ import annotations

import re
from pathlib import Path

from tests.campaigns.network.campaign import Outcome
from tests.campaigns.network.faults import Fault, Route

CALL_SECONDS_MAX = 4.0
READER_SECONDS_MAX = 8.0
HTTP2_PROXY_SECONDS_MAX = 25.0
"""Behind an HTTP/2 proxy, any recipe may wait for a watch whose stream must first be probed and replaced."""

LIMITS = {
    "discovery": READER_SECONDS_MAX,
    "settings": READER_SECONDS_MAX,
    "election": READER_SECONDS_MAX,
    "lock": CALL_SECONDS_MAX,
    "publish": CALL_SECONDS_MAX,
    "delivery": READER_SECONDS_MAX,
}
"""They apply while one member is affected. A candidate and a subscriber may be only waiting for an event."""

HEADER = f"| fault | {' | '.join(LIMITS)} | failed calls |\n|---|{'--:|' * (len(LIMITS) + 1)}"

_TABLE = re.compile(r"(?<=<!-- network results -->\n).*?(?=<!-- end -->)", re.DOTALL)


def missed_limits(fault: Fault, outcome: Outcome) -> list[str]:
    """Return the waits that were too long, and the calls that failed although only one member was affected."""
    if fault.affects == "all":
        return []
    if fault.route is Route.STRANDED:
        # One application can reach only the faulty member, and the others may have to wait until its leases expire.
        return []
    waits = outcome.disturbances
    limits = dict.fromkeys(LIMITS, HTTP2_PROXY_SECONDS_MAX) if fault.route.ends_http2 else LIMITS
    slow = [f"{name} took {waits[name]:.1f} s, over {limit:g}" for name, limit in limits.items() if waits[name] > limit]
    # An HTTP/2 proxy keeps sending calls to the faulty member until it notices the fault, and those calls time out.
    return slow if fault.route.ends_http2 else slow + outcome.errors


def row(fault: Fault, outcome: Outcome) -> str:
    cells = [f"{outcome.disturbances[recipe]:.1f} s" for recipe in LIMITS]
    return f"| {fault.description} | {' | '.join(cells)} | {len(outcome.errors)} |"


def write_table(page: Path, rows: list[str]) -> None:
    """Replace the text between the page's markers."""
    before, after = _TABLE.split(page.read_text(), maxsplit=1)
    page.write_text(before + "\n".join(["", HEADER, *rows, "", after]))
