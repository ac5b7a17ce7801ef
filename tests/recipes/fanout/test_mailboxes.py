"""When a process keeps and forgets its channels and their messages, on a clock that the test moves."""

from __future__ import annotations

import asyncio

import pytest

from recipes.integrations.django._channels.mailboxes import Mailboxes
from tests.support.clock import Clock
from tests.support.waiting import run_ready_tasks

pytestmark = [pytest.mark.asyncio, pytest.mark.only_warnings]

EXPIRY = 60
GROUP_EXPIRY = 86_400
CHANNEL = "a!b"


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr("recipes.integrations.django._channels.mailboxes.now", lambda: clock.elapsed)
    return clock


@pytest.fixture
def mailboxes() -> Mailboxes:
    return Mailboxes(EXPIRY, GROUP_EXPIRY)


async def join(mailboxes: Mailboxes) -> None:
    mailboxes.open(CHANNEL, 2, asyncio.current_task())
    mailboxes.join(CHANNEL, "lobby")


async def consume_one(mailboxes: Mailboxes) -> bytes | None:
    await join(mailboxes)
    return await mailboxes.receive(CHANNEL)


def is_kept_after(seconds: float, mailboxes: Mailboxes, clock: Clock) -> bool:
    clock.advance(seconds)
    mailboxes.sweep()
    return CHANNEL in mailboxes


@pytest.mark.parametrize("iterations", range(4))
async def test_a_cancelled_receive_loses_nothing(mailboxes: Mailboxes, iterations: int) -> None:
    receiving = asyncio.create_task(consume_one(mailboxes))
    await run_ready_tasks()
    mailboxes.send(CHANNEL, b"first")
    mailboxes.send(CHANNEL, b"second")
    for _ in range(iterations):
        await asyncio.sleep(0)
    receiving.cancel()
    await asyncio.wait([receiving])
    assert await (mailboxes.receive(CHANNEL) if receiving.cancelled() else receiving) == b"first"


@pytest.mark.parametrize("ends_in_handler", [True, False])
async def test_an_ended_consumer_is_forgotten_after_expiry_without_a_warning(
    mailboxes: Mailboxes, clock: Clock, ends_in_handler: bool
) -> None:
    consumer = asyncio.create_task(consume_one(mailboxes))
    await run_ready_tasks()
    if ends_in_handler:
        mailboxes.send(CHANNEL, b"stop")
    else:
        consumer.cancel()
    await asyncio.wait([consumer])
    for _ in range(3):
        mailboxes.send_to_group("lobby", b"more than its capacity")
    assert is_kept_after(EXPIRY - 1, mailboxes, clock)
    assert not is_kept_after(1, mailboxes, clock)
    assert not mailboxes._by_group


async def test_a_quiet_consumer_is_never_forgotten(mailboxes: Mailboxes, clock: Clock) -> None:
    consumer = asyncio.create_task(consume_one(mailboxes))
    await run_ready_tasks()
    assert is_kept_after(10 * GROUP_EXPIRY, mailboxes, clock)
    mailboxes.send_to_group("lobby", b"hello")
    assert await consumer == b"hello"


@pytest.mark.parametrize("has_task_per_call", [True, False])
async def test_a_busy_consumer_is_kept_until_group_expiry(
    mailboxes: Mailboxes, clock: Clock, has_task_per_call: bool
) -> None:
    await (asyncio.create_task(join(mailboxes)) if has_task_per_call else join(mailboxes))
    mailboxes.send(CHANNEL, b"long job")
    await asyncio.create_task(mailboxes.receive(CHANNEL))
    assert is_kept_after(GROUP_EXPIRY - 1, mailboxes, clock)
    assert not is_kept_after(1, mailboxes, clock)


async def test_an_expired_message_is_not_delivered(mailboxes: Mailboxes, clock: Clock) -> None:
    await join(mailboxes)
    mailboxes.send(CHANNEL, b"old")
    clock.advance(EXPIRY)
    mailboxes.send(CHANNEL, b"new")
    assert await mailboxes.receive(CHANNEL) == b"new"
