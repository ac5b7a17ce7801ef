"""A reload that hangs or fails is a problem until it has ended or succeeded."""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from recipes import Client, sync
from recipes._runtime.event_loops.thread_pool import callback_threads
from recipes.client.lease_clock import now
from recipes.config import reloader
from recipes.config.reloader import HUNG_SECONDS, StalledReloads
from recipes.testing import EmbeddedNode
from tests.recipes.config.event_loop import Clock
from tests.support.waiting import SECONDS_MAX, until

pytestmark = pytest.mark.one_server_suffices

BAD_SIZE = 13


@dataclass
class Shop:
    """A running service whose validator calls ``on_bad_size`` for one value."""

    service: sync.Service
    settings: Any
    on_bad_size: Callable[[], object] = lambda: None

    def store(self, size: int) -> None:
        self.service.client.put("c", {"size": size})

    def wait_for_size(self, size: int) -> None:
        self.settings.wait_for(lambda current: current.size == size, timeout=SECONDS_MAX)

    def problems(self) -> list[tuple[str, str]]:
        return [(problem.kind, problem.cause) for problem in self.service.health().problems]


@pytest.fixture
def shop(endpoint: str, namespace: str) -> Iterator[Shop]:
    @dataclass
    class Settings:
        size: int = 1

        def __post_init__(self) -> None:
            if self.size == BAD_SIZE:
                shop.on_bad_size()

    service = sync.Service("shop", endpoints=endpoint, namespace=namespace)
    shop = Shop(service, service.config("c", Settings, default=Settings()))
    with service:
        yield shop
    service.client.close()


def test_hanging_validator_is_a_problem_until_it_returns(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reloader, "HUNG_SECONDS", 0.02)
    release = threading.Event()
    shop.on_bad_size = lambda: release.wait(SECONDS_MAX)
    shop.store(BAD_SIZE)
    until(shop.problems)
    shop.store(2)
    cause = "no new version applies, because a validator has not returned after 0.02 s"
    assert shop.problems() == [("config_not_applied", cause)]
    release.set()
    shop.wait_for_size(2)
    assert shop.problems() == []


def test_reload_without_a_thread_is_logged_once_and_retried(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    attempts = []

    def refuse(*args: object) -> None:
        attempts.append(args)
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(callback_threads, "run", refuse)
        shop.store(2)
        until(lambda: len(attempts) >= 3)
        assert shop.problems() == [
            ("config_not_applied", "no new version applies, because reloading raised RuntimeError")
        ]
    shop.wait_for_size(2)
    until(lambda: not shop.problems())
    assert caplog.text.count("RuntimeError: can't start new thread") == 1


@pytest.mark.parametrize("kind", [SystemExit, BaseException])
def test_failed_reload_is_logged_without_a_secret_that_the_validator_quotes(
    shop: Shop, caplog: pytest.LogCaptureFixture, kind: type[BaseException]
) -> None:
    password = "hunter2"

    def log_in() -> None:
        raise kind(f"cannot log in with {password}")

    shop.on_bad_size = log_in
    shop.store(BAD_SIZE)
    until(lambda: f"reloading raised {kind.__name__}" in caplog.text)
    assert "in log_in" in caplog.text
    assert password not in caplog.text


def test_validator_that_exits_is_a_problem_until_the_version_is_corrected(shop: Shop) -> None:
    shop.on_bad_size = sys.exit
    shop.store(BAD_SIZE)
    until(shop.problems)
    shop.store(2)
    shop.wait_for_size(2)
    until(lambda: not shop.problems())


def test_failure_ends_with_the_service(shop: Shop) -> None:
    shop.on_bad_size = sys.exit
    shop.store(BAD_SIZE)
    until(shop.problems)
    shop.service.stop()
    assert shop.problems() == []


@pytest.mark.asyncio
async def test_suspension_during_a_validation_is_no_problem(
    node: EmbeddedNode, clock: Clock, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(reloader, "call_user_code", lambda function: function())
    async with Client(node.endpoint) as client:
        stalled = StalledReloads(client, logging.getLogger(__name__), "c")
        validation = asyncio.create_task(stalled.validate(asyncio.Event().wait))
        await clock.advance(100 * HUNG_SECONDS)
        assert not client._problems.current(now())
        await clock.advance(HUNG_SECONDS)
        assert client._problems.current(now())
        validation.cancel()
        await asyncio.wait({validation})
        assert not client._problems.current(now())
    assert "resolved" not in caplog.text
