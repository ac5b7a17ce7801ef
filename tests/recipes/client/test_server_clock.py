"""What time the servers have: real servers, and members made up for what real ones cannot show."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable
from contextlib import closing
from email.utils import formatdate
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import pytest_asyncio

from recipes import Client, Limit, Tls
from recipes.client import server_clock
from recipes.client.server_clock import servers_now
from recipes.jobs.cron.keys import LAST_RUN
from recipes.jobs.cron.premature_claims import PrematureClaims
from recipes.jobs.cron.schedule import from_timestamp, time_text
from tests.recipes.client.secure import SERVER_NAME, Certificates, SecureEtcd
from tests.support.processes import refusing_port
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

HOUR = 3600.0


@pytest.fixture
def shift(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Sets this machine's clock wrong by so many seconds."""

    def set_by(seconds: float) -> None:
        monkeypatch.setattr(server_clock, "time", SimpleNamespace(time=lambda: time.time() + seconds))

    return set_by


@pytest.fixture
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every answer is waited for, however busy the machine is."""
    for name in ("SAMPLE_TIMEOUT_SECONDS", "STRAGGLER_SECONDS", "TICK_SECONDS_MAX"):
        monkeypatch.setattr(server_clock, name, SECONDS_MAX)


async def error_of(kv: Client, ahead: float = 0.0) -> float:
    """Return by how many seconds the client misses the true time plus ``ahead``."""
    # The first call may have to query the server, and that delay must not count as an error.
    await servers_now(kv)
    before, told, after = time.time(), await servers_now(kv) - ahead, time.time()
    return max(before - told, told - after, 0.0)


class Member:
    """Something that answers HTTP with a date of its own, like a member whose clock is off by ``shift`` seconds."""

    def __init__(self, shift: float) -> None:
        self.shift = shift
        self.asked = 0
        self.silent = False

    async def start(self) -> str:
        self._server = await asyncio.start_server(self._answer, "127.0.0.1", 0)
        return f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            if self.silent:
                await reader.read()
                return
            await reader.readuntil(b"\r\n\r\n")
            self.asked += 1
            date = formatdate(int(time.time() + self.shift), usegmt=True)
            writer.write(f"HTTP/1.1 200 OK\r\nDate: {date}\r\nContent-Length: 0\r\n\r\n".encode())

    def close(self) -> None:
        self._server.close()


@pytest_asyncio.fixture
async def members(patience: None) -> AsyncIterator[list[Member]]:
    started: list[Member] = []
    yield started
    for member in started:
        member.close()


async def client_of(members: list[Member], *shifts: float) -> Client:
    members.extend(Member(shift) for shift in shifts)
    return Client([await member.start() for member in members])


async def test_server_time_overrides_a_skewed_local_clock(kv: Client, shift: Callable[[float], None]) -> None:
    for wrong in (HOUR, -HOUR, 365 * 24 * HOUR):
        # The local clock jumps while the client is open, and the client must notice that.
        shift(wrong)
        assert await error_of(kv) < 0.3


@pytest.mark.usefixtures("patience")
async def test_local_clock_is_used_when_skew_is_small(kv: Client, shift: Callable[[float], None]) -> None:
    shift(0.9)
    assert await error_of(kv, 0.9) < 0.05


@pytest.mark.usefixtures("patience")
async def test_server_clock_is_read_over_tls_with_the_clients_certificates(
    tmp_path: Path, shift: Callable[[float], None]
) -> None:
    certificates = Certificates(tmp_path)
    tls = Tls(ca=certificates.ca, cert=certificates.client_cert, key=certificates.client_key, server_name=SERVER_NAME)
    with SecureEtcd(certificates) as server:
        shift(HOUR)
        async with Client(server.client_url, tls=tls, timeout=30) as kv:
            # No protocol is negotiated with ALPN yet, so the time is read over HTTP/1.1.
            assert await error_of(kv) < 0.3
            await kv.put("k", "v")
        async with Client(server.client_url, tls=tls, timeout=30) as kv:
            # After the first gRPC call, the TLS context offers only HTTP/2.
            await kv.put("k", "v")
            assert await error_of(kv) < 0.3


async def test_server_clock_uses_the_median_of_the_members_times(
    members: list[Member], shift: Callable[[float], None]
) -> None:
    async with await client_of(members, 0, -24 * HOUR, 0) as kv:
        shift(HOUR)
        assert await error_of(kv) < 0.3


async def test_server_time_estimate_picks_the_member_nearer_the_local_clock_when_two_disagree(
    members: list[Member],
) -> None:
    async with await client_of(members, 0, 24 * HOUR) as kv:
        assert await error_of(kv) < 0.05


async def test_concurrent_server_time_lookups_share_one_request(members: list[Member]) -> None:
    async with await client_of(members, 0) as kv:
        await asyncio.gather(*(servers_now(kv.namespaced(str(number))) for number in range(100)))
        assert members[0].asked == 1


async def test_server_clock_keeps_the_last_known_time_during_an_outage(
    members: list[Member], shift: Callable[[float], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with await client_of(members, 0) as kv:
        await servers_now(kv)
        members[0].silent = True
        monkeypatch.setattr(server_clock, "SAMPLE_TIMEOUT_SECONDS", 0.2)
        monkeypatch.setattr(server_clock, "read_date", asking := Mock(wraps=server_clock.read_date))
        shift(HOUR)
        assert await error_of(kv) < 0.05
        assert asking.call_count == 1


async def test_timeouts_do_not_wait_for_a_silent_servers_clock(
    members: list[Member], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_clock, "SAMPLE_TIMEOUT_SECONDS", HOUR)
    members.append(Member(0))
    members[0].silent = True
    async with Client(await members[0].start(), timeout=0.05) as kv, asyncio.timeout(SECONDS_MAX):
        assert await Limit(kv, "login", 5, per=60, on_outage="allow", timeout=0.05).allow("ada")
        assert await servers_now(kv) > 0


async def test_sample_continues_after_its_caller_stops_waiting(members: list[Member]) -> None:
    async with await client_of(members, HOUR) as kv:
        await servers_now(kv, 0)
        await eventually(lambda: server_clock.clock_of(kv).estimate() > time.time() + HOUR / 2)


async def test_cron_claim_is_kept_if_the_clocks_were_set_forward_since_the_last_sample(
    kv: Client, members: list[Member]
) -> None:
    async with await client_of(members, 0) as other:
        await servers_now(other)
        members[0].shift = HOUR
        claimed = time_text(from_timestamp(time.time() + HOUR / 2))
        await kv.put(f"{LAST_RUN}report", claimed)
        assert await PrematureClaims(kv, "report", server_clock.clock_of(other)).read_latest() == claimed


async def test_server_clock_falls_back_to_local_time_with_one_warning_without_http(
    shift: Callable[[float], None], caplog: pytest.LogCaptureFixture
) -> None:
    shift(HOUR)
    async with Client(f"127.0.0.1:{refusing_port()}") as kv:
        for _ in range(2):
            assert await error_of(kv, HOUR) < 0.05
            shift(HOUR + 10)
            assert await error_of(kv, HOUR + 10) < 0.05
            shift(HOUR)
    name = server_clock.logger.name
    warnings = [one for one in caplog.records if (one.name, one.levelno) == (name, logging.WARNING)]
    assert ["this machine's clock" in record.getMessage() for record in warnings] == [True]
