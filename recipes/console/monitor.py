"""The members' state, asked again and again, and kept for some minutes.

Asking costs each member one small call every two seconds. Alarms are read from what members say of themselves: asking
for the alarms alone would be an entry in etcd's log each time.
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import orjson
from tornado.httpclient import AsyncHTTPClient, HTTPError
from tornado.simple_httpclient import HTTPTimeoutError

from kvserver.proto.healing_pb2 import ReportRequest, ReportResponse
from recipes.client.client import Client
from recipes.client.cluster import Member
from recipes.client.endpoints import parse_endpoints
from recipes.client.lease_clock import now
from recipes.client.maintenance import MemberStatus
from recipes.client.retry import is_outage
from recipes.client.tls import Tls
from recipes.console.connection import Connection
from recipes.console.member_metrics import Upkeep, read_upkeep
from recipes.errors import ClientError, RecipeError, UnavailableError
from recipes.inventory.timeline import Timeline

logger = logging.getLogger(__name__)

INTERVAL_SECONDS = 2.0
ANSWER_SECONDS_MAX = 1.5
"""A member that takes longer counts as silent."""

MEMBERS_SECONDS = 10.0
"""How often the list of members is read; at every look if the cluster changes it by itself."""

UPKEEP_SECONDS = 1.5
"""For how long it counts what a member said about its certificates and backups."""

SMALL_BYTES = 4_000_000
"""Some 25,000 keys, which genuine etcd counts in 10 ms."""

SAMPLES_MAX = 300
"""Ten minutes."""

_ALARM = re.compile(r"memberID:(\d+) alarm:(\w+)")


@dataclass(frozen=True, slots=True)
class Sample:
    """The cluster at one moment.

    Attributes:
        at: When, in seconds of the steady clock.
        revision: The store's newest revision.
        size_bytes: Size of the largest member's data.
        answer_seconds: How long the fastest member took to answer.
    """

    at: float
    revision: int
    size_bytes: int
    answer_seconds: float


@dataclass(frozen=True, slots=True)
class Reading:
    """One member at the last look.

    Attributes:
        member: Who it is; a member with the id 0 is an address about which nothing else is known.
        status: What it said, None when it did not answer.
        answer_seconds: How long that took.
        problem: Why there is no answer.
        url: Where it was asked.
        kvserver: The release of kvserver that it runs, "" for genuine etcd and where it does not say.
        upkeep: Its certificates and backups, in what :meth:`Monitor.with_upkeep` returns.
    """

    member: Member
    status: MemberStatus | None
    answer_seconds: float
    problem: str
    url: str
    kvserver: str = ""
    upkeep: Upkeep = field(default_factory=Upkeep)


@dataclass(frozen=True, slots=True)
class Trouble:
    """An alarm that a member raised.

    Attributes:
        member_id: Whose it is.
        kind: ``NOSPACE`` or ``CORRUPT``.
    """

    member_id: int
    kind: str


class Monitor:
    """Looks at all members every two seconds, from :meth:`start` to :meth:`close`.

    Args:
        connection: How to reach the cluster.

    Attributes:
        readings: Each member at the last look.
        healing: What a cluster that heals itself reports; empty for any other.
        samples: The cluster over the last ten minutes, oldest first.
        timeline: When revisions were written.
        error: Why nothing can be seen at all, None when something can.
        silence: Set while no member answers.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._client = connection.client()
        self._clients: dict[str, Client] = {}
        self._members: tuple[Member, ...] = ()
        self._listed_at = -MEMBERS_SECONDS
        self._urls: dict[int, str] = {}
        self._releases: dict[tuple[str, str], str] = {}
        self._upkeep: dict[str, tuple[float, Upkeep]] = {}
        self._task: asyncio.Task[None] | None = None
        self.readings: Sequence[Reading] = ()
        self.healing = ReportResponse()
        self.samples: deque[Sample] = deque(maxlen=SAMPLES_MAX)
        self.timeline = Timeline()
        self.error: ClientError | None = None
        self.silence = asyncio.Event()

    async def start(self) -> None:
        """Look once, then go on in the background."""
        await self._look()
        self._task = asyncio.get_running_loop().create_task(self._run(), name="console-monitor")

    async def close(self) -> None:
        """Stop looking."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))
        await asyncio.gather(self._client.close(), *(client.close() for client in self._clients.values()))

    # what was seen

    def check(self) -> None:
        """Say it if the cluster refuses to be looked at; that it is away shows on the pages.

        Raises:
            ClientError: it refused, for want of a sign-in say.
        """
        if self.error is not None and not is_outage(self.error):
            raise self.error

    @property
    def statuses(self) -> list[MemberStatus]:
        """What the members said that answered."""
        return [reading.status for reading in self.readings if reading.status is not None]

    @property
    def leader(self) -> Member | None:
        """Who leads, as far as the members that answered say."""
        leaders = {status.leader_id for status in self.statuses if status.leader_id}
        return next((reading.member for reading in self.readings if reading.member.id in leaders), None)

    @property
    def counts_quickly(self) -> bool:
        """Whether counting all keys does no harm: kvserver knows how many there are, genuine etcd goes through them."""
        return all(
            reading.kvserver or reading.status.db_size_in_use_bytes <= SMALL_BYTES
            for reading in self.readings
            if reading.status is not None
        )

    @property
    def alarms(self) -> list[Trouble]:
        """The alarms that are on."""
        texts = {text for status in self.statuses for text in status.errors}
        return sorted(
            (Trouble(int(found[1]), found[2]) for text in texts if (found := _ALARM.search(text)) is not None),
            key=lambda trouble: (trouble.kind, trouble.member_id),
        )

    def client_of(self, member_id: int) -> Client:
        """Return a client of one member alone; it belongs to the monitor.

        Raises:
            UnavailableError: the member did not answer at the last look.
        """
        for reading in self.readings:
            if reading.member.id == member_id and reading.status is not None:
                return self._clients[reading.url]
        raise UnavailableError(f"{self.name_of(member_id)} does not answer.")

    async def look_again(self) -> None:
        """Look at once, after a change of the members."""
        self._listed_at = -MEMBERS_SECONDS
        await self._look()

    async def with_upkeep(self) -> list[Reading]:
        """Return the readings with certificates and backups, for which members are asked only while somebody looks."""
        return await asyncio.gather(*map(self._with_upkeep, self.readings))

    def name_of(self, member_id: int) -> str:
        """Return a member's name, or its id as tools show it."""
        names = (reading.member.name for reading in self.readings if reading.member.id == member_id)
        return next(names, "") or f"{member_id:x}"

    # looking

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(INTERVAL_SECONDS)
            try:
                await self._look()
            except Exception:  # a defect must not end it for good
                logger.exception("the members could not be looked at")

    async def _look(self) -> None:
        is_due = self.healing.size or now() - self._listed_at >= MEMBERS_SECONDS
        if is_due:
            await self._list_members()
        known = {url for member in self._members for url in self._places(member)}
        unknown = () if self._members else tuple(url for url in self._connection.endpoints if url not in known)
        members = [
            *sorted(self._members, key=lambda member: member.name),
            *(Member(0, "", (), (url,), False) for url in unknown),
        ]
        self.readings = await asyncio.gather(*(self._read(member) for member in members))
        statuses = self.statuses
        if statuses:
            revision = max(status.revision for status in statuses)
            fastest = min(reading.answer_seconds for reading in self.readings if reading.status is not None)
            self.samples.append(Sample(now(), revision, max(status.db_size_bytes for status in statuses), fastest))
            self.timeline.saw(revision, time.time())
            self.error = None
            self.silence.clear()
        else:
            self.silence.set()
        if is_due:
            self.healing = await self._ask_healing()

    async def _ask_healing(self) -> ReportResponse:
        for reading in self.readings:
            if reading.kvserver:
                try:
                    return await self._clients[reading.url].rpc.healing.report(
                        ReportRequest(), timeout=ANSWER_SECONDS_MAX
                    )
                except ClientError as error:
                    logger.debug("%s gives no report on healing: %s", reading.url, error)
                    break
        return ReportResponse()

    async def _list_members(self) -> None:
        try:
            self._members = await self._client.cluster.members(timeout=ANSWER_SECONDS_MAX)
            self._listed_at = now()
            self.error = None
        except ClientError as error:
            self.error = error

    def _places(self, member: Member) -> list[str]:
        """Return where a member may be reached: where it was found before, where it says, then where we were told."""
        found = self._urls.get(member.id)
        return [found] if found else list(dict.fromkeys((*member.client_urls, *self._connection.endpoints)))

    async def _read(self, member: Member) -> Reading:
        problem = "it has not started yet" if member.id and not member.name else ""
        places = self._places(member)
        for url in places:
            try:
                client = self._clients.get(url)
                if client is None:
                    client = self._clients[url] = self._connection.client(url)
                    await client.maintenance.status(timeout=ANSWER_SECONDS_MAX)  # connecting is not answering
                began = now()
                status = await client.maintenance.status(timeout=ANSWER_SECONDS_MAX)
                seconds = now() - began
            except RecipeError as error:
                problem = problem or (error.message if isinstance(error, ClientError) else str(error))
                continue
            if member.id in (0, status.member_id):
                if not member.id:  # the list of members has not been read yet
                    member = replace(member, id=status.member_id)
                self._urls[member.id] = url
                release = await self._release(url, status.version)
                return Reading(member, status, seconds, "", url, release)
        self._urls.pop(member.id, None)
        return Reading(member, None, 0.0, problem or "no answer", places[0] if places else "")

    async def _with_upkeep(self, reading: Reading) -> Reading:
        tls = self._connection.http_tls
        if tls is None and self._connection.tls is not None:
            return reading  # that context offers HTTP/2 alone, and each new client writes to it
        until, known = self._upkeep.get(reading.url, (0.0, Upkeep()))
        if reading.status is not None and now() >= until:
            (endpoint,) = parse_endpoints(reading.url)
            endpoint = replace(endpoint, tls=endpoint.tls or tls is not None)
            known = await asyncio.to_thread(
                read_upkeep, endpoint, tls, ANSWER_SECONDS_MAX, is_kvserver=bool(reading.kvserver), known=known
            )
            self._upkeep[reading.url] = now() + UPKEEP_SECONDS, known
        return replace(reading, upkeep=known)

    async def _release(self, url: str, version: str) -> str:
        """Return the release of kvserver at an address; asked once for each version of etcd that it shows."""
        known = self._releases.get((url, version))
        if known is None and (known := await self._ask_release(url)) is not None:
            self._releases[url, version] = known
        return known or ""

    async def _ask_release(self, url: str) -> str | None:
        """Return the release, "" for none, and None if the answer took too long this time."""
        (endpoint,) = parse_endpoints(url)
        tls = self._connection.http_tls or self._connection.tls or (Tls().context() if endpoint.tls else None)
        address = f"{'https' if tls is not None else 'http'}://{endpoint}/version"
        try:
            answer = await AsyncHTTPClient().fetch(address, ssl_options=tls, request_timeout=ANSWER_SECONDS_MAX)
            return str(orjson.loads(answer.body).get("kvserver", ""))
        except (OSError, ValueError, HTTPError, AttributeError) as error:
            logger.debug("%s does not tell its version over HTTP: %s", url, error)
            return None if isinstance(error, HTTPTimeoutError) else ""
