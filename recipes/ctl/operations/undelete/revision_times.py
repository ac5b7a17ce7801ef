"""Maps times to revisions and back. kvserver members record the current revision every second; etcd does not.

Nothing is interpolated. If the revision is unknown, the error reports what is known.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import replace
from datetime import datetime, timedelta

from kvserver.errors import Code
from kvserver.proto.times_pb2 import Bracket, LocateRequest, LocateResponse, Sighting
from recipes.client.client import Client, client_for
from recipes.client.key_ranges import resolve
from recipes.ctl.operations.undelete.lost_keys import replay
from recipes.errors import ClientError, DeadlineExceededError, UnavailableError

SIGHTING_AGE_MS_MAX = 1500
"""A sample taken at most this long before a time is used for that time."""

_MOMENT = re.compile(r"(?:(\d{4}-\d\d-\d\d)[T ])?(\d?\d)(:\d\d(?::\d\d(?:[.,]\d+)?)?) ?(Z|[+-]\d\d(?::?\d\d)?)?")


def parse_moment(text: str, now: float) -> float:
    """Parse a time into Unix time. The date defaults to today and the offset to the local time zone.

    Raises:
        ValueError: The time is invalid or ambiguous.

    >>> parse_moment("1970-01-01 02:00+01:00", 0), parse_moment("00:01Z", 86_500)
    (3600.0, 86460.0)
    """
    found = _MOMENT.fullmatch(text.strip().upper())
    if found is None:
        raise ValueError("expected a time like 14:05, 14:05:30 or '2026-03-01 14:05+01:00', or an age like 10m")
    day, hour, rest, offset = found.groups("")
    moment = datetime.fromisoformat(f"{day or '2000-01-01'}T{hour:0>2}{rest}{offset}")
    if not day:
        moment = datetime.combine(datetime.fromtimestamp(now, moment.tzinfo).date(), moment.timetz())
    if len(hour) == 1 and hour != "0" and (moment + timedelta(hours=12)).timestamp() <= now:
        raise ValueError(f"ambiguous: write 0{hour}{rest} or {int(hour) + 12}{rest}")
    first = moment.timestamp()
    second = moment.replace(fold=1).timestamp()
    if first > second:
        raise ValueError("that time does not exist, because the clocks were put forward")
    if first < second:
        raise ValueError(f"ambiguous, as the clocks were put back: write '{local(first)}' or '{local(second)}'")
    return first


def local(seconds: float) -> str:
    """Format a Unix time in the local time zone, in a form that :func:`parse_moment` accepts."""
    return datetime.fromtimestamp(seconds).astimezone().isoformat(" ", "seconds")


async def locate(client: Client, moment: float = 0, revisions: Sequence[int] = ()) -> LocateResponse | None:
    """Look up a time and revisions on a member. Return None if it does not record revision times."""
    try:
        return await client.rpc.locate(LocateRequest(unix_ms=int(moment * 1000), revisions=revisions))
    except ClientError as error:
        if error.code != Code.UNIMPLEMENTED:
            raise
        return None


async def times_of(client: Client, revisions: Sequence[int]) -> dict[int, Bracket]:
    """Return the samples that bracket each revision, or an empty dict if the server records no times."""
    located = await locate(client, revisions=revisions)
    return {} if located is None else dict(zip(revisions, located.of_revisions, strict=True))


async def sighting_of_any(client: Client, prefix: bytes, moment: float) -> Sighting:
    """Like :func:`sighting_at`, but try each endpoint until one knows the revision.

    Raises:
        LookupError: No endpoint knows it. The message lists the reasons.
        CompactedError: The history at that time is compacted.
    """
    try:
        return await sighting_at(client, prefix, moment, await locate(client, moment))
    except LookupError as error:
        reasons = [str(error)]
    for endpoint in [each for each in client.endpoints if each != client.connected_to]:
        config = replace(client._core.config, endpoints=(endpoint,))
        async with client_for(config) as other:
            try:
                return await sighting_at(client, prefix, moment, await locate(other, moment))
            except (LookupError, UnavailableError, DeadlineExceededError) as error:
                if str(error) not in reasons:
                    reasons.append(f"{endpoint}: {error}")
    raise LookupError("; ".join(reasons))


async def sighting_at(client: Client, prefix: bytes, moment: float, located: LocateResponse | None) -> Sighting:
    """Return the revision that reflects the keys under a prefix at a given time, and until when that is certain.

    Raises:
        LookupError: The member that returned ``located`` does not know. The message says why.
        CompactedError: The history at that time is compacted.
    """
    if located is None:
        raise LookupError("the server does not record revision times (neither etcd nor earlier kvserver releases do)")
    if not located.of_moment:
        now = local(located.present.unix_ms / 1000)
        raise LookupError(
            f"that time is in the future: the server's clock says {now} (add the date for an earlier day)"
        )
    candidates = sorted({bracket.earlier.revision for bracket in located.of_moment})
    if len(candidates) > 1:
        raise LookupError(f"the server's clock was set back, so that time matches each of the revisions {candidates}")
    earlier = located.of_moment[-1].earlier
    later = located.of_moment[-1].later
    if not earlier.revision:
        raise LookupError(f"the server's recorded times start at {_describe(later)}")
    span = resolve(b"", prefix, prefix=True)
    async with aclosing(replay(client, span, earlier.revision + 1, later.revision)) as events:
        if await anext(events, None) is None:
            return Sighting(unix_ms=int(moment * 1000), revision=earlier.revision)
    if moment * 1000 - earlier.unix_ms > SIGHTING_AGE_MS_MAX:
        raise LookupError(f"the server was down or partitioned between {_describe(earlier)} and {_describe(later)}")
    return earlier


def _describe(sighting: Sighting) -> str:
    return f"revision {sighting.revision} at {local(sighting.unix_ms / 1000)}"
