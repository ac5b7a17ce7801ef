"""Tokens as people save them, and the proof: who lacks the token hears nothing and is not heard."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from kvserver.cluster.bootstrap import join_channel
from kvserver.cluster.bootstrap.join_channel import NoResponseError, call
from kvserver.cluster.bootstrap.join_tokens import JoinToken, Verifier
from kvserver.errors import ConfigError, KvError
from tests.kvserver.cluster.in_process import TOKEN, answering
from tests.support.platforms import needs_linux


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
def test_join_token_file_is_read_in_any_encoding(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "t").write_bytes(f"{TOKEN.text()} \r\n".encode(encoding))
    assert JoinToken.read(tmp_path / "t") == TOKEN


@pytest.mark.parametrize(("length", "complaint"), [(0, "is empty"), (-1, "no whole token")])
def test_malformed_join_token_is_rejected_without_leaking_its_secret(
    tmp_path: Path, length: int, complaint: str
) -> None:
    (tmp_path / "t").write_text(TOKEN.text()[:length])
    with pytest.raises(ConfigError, match=complaint) as raised:
        JoinToken.read(tmp_path / "t")
    assert TOKEN.secret[:16] not in f"{raised.value} {TOKEN!r}"


def test_only_the_initial_join_token_can_create_a_cluster_and_only_within_a_day() -> None:
    assert [TOKEN.may_bootstrap(TOKEN.created + age) for age in (-90_000, -60, 86_000, 86_400)] == [0, 1, 1, 0]
    made = replace(TOKEN, authority="a" * 64)
    assert (made.may_bootstrap(made.created), made.fits("a" * 64), made.fits("b" * 64)) == (False, True, False)


def test_join_token_proof_is_rejected_for_another_handshake_or_when_made_by_the_verifier() -> None:
    verifier = Verifier.decode(TOKEN.verifier().encode())
    assert verifier.accepts(TOKEN.proof(b"one"), b"one")
    assert not verifier.accepts(TOKEN.proof(b"one"), b"other")
    assert not verifier.accepts(verifier.proof(b"one"), b"one")


@pytest.mark.asyncio
async def test_join_protocol_answers_a_valid_request_and_explains_the_error_for_a_malformed_one(tmp_path: Path) -> None:
    async with answering(tmp_path, TOKEN.verifier()) as (url, _, _):
        assert await call(url, TOKEN, {"ask": "x" * 500_000}) == {"echo": "x" * 500_000, "token": TOKEN.verifier().id}
        with pytest.raises(KvError, match="cannot be read"):
            await call(url, TOKEN, {})


@needs_linux("a whole network of loopback addresses")
@pytest.mark.asyncio
async def test_join_protocol_passes_over_a_frozen_address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(join_channel, "resolve", AsyncMock(return_value=["127.0.0.2", "127.0.0.1"]))
    async with answering(tmp_path, TOKEN.verifier()) as (url, heard, _):
        with socket.create_server(("127.0.0.2", int(url.rpartition(":")[2]))):
            await call(url, TOKEN, {"ask": "standing"})
    assert heard == [{"ask": "standing"}]


@pytest.mark.asyncio
@pytest.mark.parametrize("fault", ["another secret", "another date", "no proof in return", "another certificate"])
async def test_join_protocol_sends_no_request_without_mutual_authentication(tmp_path: Path, fault: str) -> None:
    token = {"another secret": JoinToken(TOKEN.created), "another date": replace(TOKEN, created=2)}.get(fault, TOKEN)
    verifier = replace(TOKEN.verifier(), server_key=b"") if fault == "no proof in return" else TOKEN.verifier()
    async with answering(tmp_path, verifier) as (url, heard, answerer):
        if fault == "another certificate":
            # Simulate a proxy that terminates TLS, so that the client sees a different certificate than the server's.
            answerer._shown = bytes(32)
        with pytest.raises(NoResponseError, match="not accepted"):
            await call(url, token, {"ask": "standing"})
    assert not heard


@pytest.mark.asyncio
async def test_join_protocol_tells_a_closed_connection_from_a_refused_one() -> None:
    async with await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with pytest.raises(NoResponseError, match="the connection was closed: no peer port"):
            await call(url, TOKEN, {"ask": "standing"})
    with pytest.raises(NoResponseError) as refused:
        await call(url, TOKEN, {"ask": "standing"})
    assert "was closed" not in str(refused.value)
