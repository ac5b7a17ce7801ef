"""A txn that happens once: what is said when nobody can know whether it did."""

from __future__ import annotations

import asyncio
import pickle
from typing import Any

import pytest

from kvserver.errors import Code
from recipes import Client, ClientError, LeaseNotFoundError, OutcomeUnknownError, Put, UnavailableError
from recipes.client.idempotent_writes import commit_once
from recipes.errors import NO_SPACE_TEXT
from recipes.testing import FaultProxy
from tests.recipes.conftest import Connect

pytestmark = pytest.mark.asyncio

SECONDS = 30


async def test_lost_response_during_an_outage_raises_outcome_unknown_with_an_id(
    endpoint: str, namespace: str, connect: Connect
) -> None:
    other = await connect()
    async with (
        FaultProxy(endpoint) as proxy,
        Client(proxy.endpoint, namespace=namespace) as kv,
        other.watch("m") as events,
    ):
        await kv.get("a round trip")
        proxy.hold_answers()
        writing = asyncio.ensure_future(commit_once(kv, "m", [Put("m", "")], timeout=1.5, id="7"))
        stored = await events.next(SECONDS)
        proxy.cut()
        with pytest.raises(OutcomeUnknownError, match="repeat the call with id='7'") as caught:
            await writing
        copy = pickle.loads(pickle.dumps(caught.value))
        assert (copy.id, copy.code, copy.message) == ("7", caught.value.code, caught.value.message)
        # This request is never sent, so the error reports an outage instead of an unknown outcome.
        with pytest.raises(UnavailableError):
            await commit_once(kv, "n", [Put("n", "")], timeout=0.2)
        proxy.restore()
        assert await commit_once(kv, "m", [Put("m", "")], timeout=SECONDS) == stored.revision


async def test_outcome_unknown_error_keeps_code_and_message_and_defaults_to_an_empty_id() -> None:
    error = OutcomeUnknownError(Code.UNAVAILABLE, "lost")
    assert error.id == ""
    assert (error.code, error.message) == (Code.UNAVAILABLE, "lost")


class Refusing:
    """A client's txn that fails as told, after it was carried out or instead."""

    def __init__(self, kv: Client, *failures: tuple[bool, ClientError]) -> None:
        self._txn = kv.txn
        self._failures = list(failures)

    async def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if not self._failures:
            return await self._txn(*args, **kwargs)
        done, error = self._failures.pop(0)
        if done:
            await self._txn(*args, **kwargs)
        raise error


NO_SPACE = ClientError(Code.RESOURCE_EXHAUSTED, NO_SPACE_TEXT)
LOST = OutcomeUnknownError(Code.UNAVAILABLE, "lost")


async def test_idempotent_txn_succeeds_if_it_committed_despite_a_no_space_error(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kv, "txn", Refusing(kv, (True, NO_SPACE)))
    revision = await commit_once(kv, "m", [Put("m", "")])
    item = await kv.get("m")
    assert item is not None
    assert item.create_revision == revision
    monkeypatch.setattr(kv, "txn", Refusing(kv, (False, NO_SPACE)))
    with pytest.raises(ClientError, match="space exceeded") as caught:
        await commit_once(kv, "n", [Put("n", "")])
    # The write was certainly not applied, so the server's error is raised unchanged.
    assert caught.value is NO_SPACE


@pytest.mark.parametrize("refusal", [LeaseNotFoundError(), NO_SPACE, UnavailableError("away")])
async def test_idempotent_txn_raises_outcome_unknown_if_retries_of_a_lost_attempt_are_rejected(
    kv: Client, monkeypatch: pytest.MonkeyPatch, refusal: ClientError
) -> None:
    monkeypatch.setattr(kv, "txn", Refusing(kv, (False, LOST), *[(False, refusal)] * 100))
    with pytest.raises(OutcomeUnknownError) as caught:
        await commit_once(kv, "m", [Put("m", "")], timeout=0.5)
    assert caught.value.__cause__ is refusal
