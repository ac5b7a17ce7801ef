"""Members over TLS: who is let in, and what the others are told."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from kvserver.security.handshake_throttle import throttle_for
from kvserver.security.settings import Generated, TlsSettings
from tests.kvserver.peer import members
from tests.kvserver.peer.members import Member, append, connected, is_up, url_of
from tests.support.certificates import Pair, TestAuthority
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio


async def start(stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch, sides: Sequence[TlsSettings]) -> list[Member]:
    """Start members with settings of their own that know each other."""
    started = []
    for number, side in enumerate(sides, 1):
        monkeypatch.setattr(members, "tls", side)
        started.append(Member(number))
        stack.push_async_callback(started[-1].network.stop)
    for member in started:
        member.start(*(other for other in started if other is not member))
    return started


def showing(settings: TlsSettings, pair: Pair) -> TlsSettings:
    """Return settings with another certificate for connections that the member opens."""
    return replace(settings, client_cert_file=str(pair.cert), client_key_file=str(pair.key))


async def test_untrusted_peer_certificate_is_rejected_and_logged_on_both_sides(
    settings: TlsSettings, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    pair = TestAuthority(tmp_path).server()
    stranger = replace(settings, cert_file=str(pair.cert), key_file=str(pair.key))
    async with AsyncExitStack() as stack:
        one, two = await start(stack, monkeypatch, (settings, stranger))
        await eventually(
            lambda: "the peer's certificate was rejected: unable to get local issuer certificate" in caplog.text
        )
        await eventually(lambda: "does not trust the CA of our certificate" in caplog.text)
        assert not is_up(one, two)
        assert not is_up(two, one)


async def test_peer_certificate_for_another_address_is_refused_unless_the_san_check_is_off(
    settings: TlsSettings, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    authority = TestAuthority(tmp_path)
    pair = authority.server()
    side = replace(settings, cert_file=str(pair.cert), key_file=str(pair.key), trusted_ca_file=str(authority.file))
    elsewhere = showing(side, authority.client("elsewhere", "127.0.0.9"))
    async with AsyncExitStack() as stack:
        one, two = await start(stack, monkeypatch, (side, elsewhere))
        await eventually(lambda: "does not match its source address" in caplog.text)
        assert "--peer-skip-client-san-verification" in caplog.text
        assert not is_up(two, one)
    async with AsyncExitStack() as stack:
        await connected(*await start(stack, monkeypatch, (replace(side, checks_address=False), elsewhere)))


async def test_members_connect_with_generated_certificates(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    sides = [
        TlsSettings(
            flags="peer-",
            cert_file=str(tmp_path / name / "cert.pem"),
            key_file=str(tmp_path / name / "key.pem"),
            generated=Generated(("127.0.0.1",), 1),
        )
        for name in ("one", "two")
    ]
    async with AsyncExitStack() as stack:
        one, two = await start(stack, monkeypatch, sides)
        await connected(one, two)
        one.network.send([append(one, two, 1, b"hidden")])
        await eventually(lambda: two.messages)


async def test_peer_connection_switches_from_http_to_https_on_the_same_port(
    settings: TlsSettings, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    async with AsyncExitStack() as stack:
        monkeypatch.setattr(members, "tls", settings)
        one, two = Member(1, url="http://127.0.0.1:0"), Member(2, url="http://127.0.0.1:0")
        one.start(two)
        two.start(one)
        stack.push_async_callback(one.network.stop)
        await connected(one, two)
        port = int(two.url.rpartition(":")[2])
        # Simulate `member update` with the new URL, before the member itself has switched to that URL.
        one.network.set_peers({2: (url_of(port),)})
        await eventually(lambda: f"is not reachable at {url_of(port)} yet" in caplog.text)
        one.network.send([append(one, two, 1, b"still plain")])
        await eventually(lambda: two.messages)
        await two.network.stop()
        again = Member(2, url=url_of(port))
        again.start(one)
        stack.push_async_callback(again.network.stop)
        await eventually(lambda: f"member 2 is connected at {url_of(port)}" in caplog.text)
        one.network.send([append(one, again, 2, b"encrypted")])
        await eventually(lambda: again.messages)


async def test_members_connect_before_the_queued_handshakes_of_clients_are_done(
    settings: TlsSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    throttle = throttle_for(asyncio.get_running_loop())
    handshake = partial(time.sleep, 0.001)
    clients = [asyncio.create_task(throttle.take(handshake, in_progress=False)) for _ in range(3000)]
    async with AsyncExitStack() as stack:
        await connected(*await start(stack, monkeypatch, (settings, settings)))
        assert not clients[-1].done()
    for client in clients:
        client.cancel()
    await asyncio.wait(clients)
