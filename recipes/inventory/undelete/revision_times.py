"""From a time of day to a revision, and back. Members of kvserver note the newest revision each second; etcd does not.

Where the answer is not known, the error says what is. Nothing is interpolated.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import replace
from datetime import datetime, timedelta

from kvserver.errors import Code
from kvserver.proto.times_pb2 import Bracket, LocateRequest, LocateResponse, Sighting
from recipes.client.client import Client
from recipes.client.core import Core
from recipes.errors import ClientError, DeadlineExceededError, UnavailableError
from recipes.inventory.undelete.lost_keys import replay

SIGHTING_AGE_MS_MAX = 1500
"""A revision that was the newest so shortly before a moment stands for that moment."""

_MOMENT = re.compile(r"(?:(\d{4}-\d\d-\d\d)[T ])?(\d?\d)(:\d\d(?::\d\d(?:[.,]\d+)?)?) ?(Z|[+-]\d\d(?::?\d\d)?)?")


def parse_moment(text: str, now: float) -> float:
    """Return the seconds since 1970 of a time as people write it; without a date of today, without an offset of here.

    Raises:
        ValueError: it is no time, or could mean two.

    >>> parse_moment("1970-01-01 02:00+01:00", 0), parse_moment("00:01Z", 86_500)
    (3600.0, 86460.0)
    """
    found = _MOMENT.fullmatch(text.strip().upper())
    if found is None:
        raise ValueError("give a time like 14:05, 14:05:30 or '2026-03-01 14:05+01:00', or how long ago, like 10m")
    day, hour, rest, offset = found.groups("")
    moment = datetime.fromisoformat(f"{day or '2000-01-01'}T{hour:0>2}{rest}{offset}")
    if not day:
        moment = datetime.combine(datetime.fromtimestamp(now, moment.tzinfo).date(), moment.timetz())
    if len(hour) == 1 and hour != "0" and (moment + timedelta(hours=12)).timestamp() <= now:
        raise ValueError(f"ambiguous: write 0{hour}{rest} or {int(hour) + 12}{rest}")
    first, second = moment.timestamp(), moment.replace(fold=1).timestamp()
    if first > second:
        raise ValueError("the clocks were put forward, and skipped that time")
    if first < second:
        raise ValueError(f"ambiguous, as the clocks were put back: write '{local(first)}' or '{local(second)}'")
    return first


def local(seconds: float) -> str:
    """Return a moment in this machine's time zone, as :func:`parse_moment` reads it."""
    return datetime.fromtimestamp(seconds).astimezone().isoformat(" ", "seconds")


async def locate(client: Client, moment: float = 0, revisions: Sequence[int] = ()) -> LocateResponse | None:
    """Return what a member knows about a moment and about revisions; None if it keeps no times."""
    try:
        return await client.rpc.locate(LocateRequest(unix_ms=int(moment * 1000), revisions=revisions))
    except ClientError as error:
        if error.code != Code.UNIMPLEMENTED:
            raise
        return None


async def times_of(client: Client, revisions: Sequence[int]) -> dict[int, Bracket]:
    """Return the sightings between which revisions were written; nothing if the server keeps no times."""
    located = await locate(client, revisions=revisions)
    return {} if located is None else dict(zip(revisions, located.of_revisions, strict=True))


async def sighting_of_any(client: Client, prefix: bytes, moment: float) -> Sighting:
    """Return what :func:`sighting_at` does, from the first of the endpoints that can tell.

    Raises:
        LookupError: none can; says why.
        CompactedError: the history of that time is forgotten.
    """
    try:
        return await sighting_at(client, prefix, moment, await locate(client, moment))
    except LookupError as error:
        reasons = [str(error)]
    for endpoint in [each for each in client.endpoints if each != client.connected_to]:
        config = replace(client._core.config, endpoints=(endpoint,))
        async with Client(_core=Core(config, client._core.rng)) as other:
            try:
                return await sighting_at(client, prefix, moment, await locate(other, moment))
            except (LookupError, UnavailableError, DeadlineExceededError) as error:
                if str(error) not in reasons:
                    reasons.append(f"{endpoint}: {error}")
    raise LookupError("; ".join(reasons))


async def sighting_at(client: Client, prefix: bytes, moment: float, located: LocateResponse | None) -> Sighting:
    """Return the revision that has the keys below a prefix as they were at a moment, and until when that is sure.

    Raises:
        LookupError: the member that gave ``located`` cannot tell; says why.
        CompactedError: the history of that time is forgotten.
    """
    if located is None:
        raise LookupError("the server keeps no times of revisions (etcd does not, nor did earlier kvservers)")
    if not located.of_moment:
        now = local(located.present.unix_ms / 1000)
        raise LookupError(f"that is in the future, the server's clock says {now} (add the date for an earlier day)")
    candidates = sorted({bracket.earlier.revision for bracket in located.of_moment})
    if len(candidates) > 1:
        raise LookupError(f"the server's clock was set back, and showed it at each of the revisions {candidates}")
    earlier, later = located.of_moment[-1].earlier, located.of_moment[-1].later
    if not earlier.revision:
        raise LookupError(f"the server's times begin with {_told(later)}")
    async with aclosing(replay(client, prefix, earlier.revision + 1, later.revision)) as events:
        if await anext(events, None) is None:
            return Sighting(unix_ms=int(moment * 1000), revision=earlier.revision)
    if moment * 1000 - earlier.unix_ms > SIGHTING_AGE_MS_MAX:
        raise LookupError(f"the server was down or cut off between {_told(earlier)} and {_told(later)}")
    return earlier


def _told(sighting: Sighting) -> str:
    return f"revision {sighting.revision} at {local(sighting.unix_ms / 1000)}"
