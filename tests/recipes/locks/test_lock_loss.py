"""How a holder learns of a loss, and how the cancellation of its ``with`` body meets other cancellations."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

import pytest

from recipes import Election, Lock, MultiLock, Semaphore, SessionLostError
from recipes.locks.fencing import Claim, Held, LossScope
from tests.recipes.locks.harness import Harness, result

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]


@pytest.fixture
def lock(harness: Harness) -> Lock:
    return Lock(harness.kv, "x", session=harness.session)


@pytest.mark.parametrize("was_cancelled_before", [False, True])
@pytest.mark.parametrize("body", ["awaits", "returns first", "swallows the cancellation"])
async def test_loss_leaves_the_block_as_session_lost_and_no_cancellation_remains(
    harness: Harness, lock: Lock, body: str, was_cancelled_before: bool
) -> None:
    async def hold() -> int:
        task = asyncio.current_task()
        if was_cancelled_before:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await asyncio.Future()
        with pytest.raises(SessionLostError, match="the process was paused"):
            async with lock as held:
                await harness.lose_session()
                assert held.lost
                if body != "returns first":
                    with suppress(*([] if body == "awaits" else [asyncio.CancelledError])):
                        await asyncio.Future()
        await asyncio.sleep(0)
        return task.cancelling()

    assert await result(harness.start(hold())) == was_cancelled_before


@pytest.mark.parametrize("body", ["awaits", "returns first"])
async def test_cancellation_from_outside_takes_precedence_over_a_loss(harness: Harness, lock: Lock, body: str) -> None:
    async def hold() -> None:
        async with lock as held:
            await harness.lose_session()
            assert held.lost
            asyncio.current_task().cancel()
            if body == "awaits":
                await asyncio.Future()

    task = harness.start(hold())
    await result(asyncio.wait({task}))
    assert task.cancelled()
    assert task.cancelling() == 1
    assert lock.held is None


def logged_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("what", ["lock 'x'", "a permit of semaphore 'x'", "leadership of 'x'"])
async def test_loss_is_logged_as_one_warning(harness: Harness, caplog: pytest.LogCaptureFixture, what: str) -> None:
    if what.startswith("leadership"):
        held = await Election(harness.kv, "x", session=harness.session).campaign()
    elif what.startswith("lock"):
        held = await Lock(harness.kv, "x", session=harness.session).acquire()
    else:
        held = await Semaphore(harness.kv, "x", 2, session=harness.session).acquire()
    await harness.lose_session()
    assert held.lost
    assert logged_warnings(caplog) == [f"lost {what}: {harness.session.loss}"]


async def test_lock_that_ends_on_purpose_logs_no_warning(
    harness: Harness, lock: Lock, caplog: pytest.LogCaptureFixture
) -> None:
    async with lock:
        pass
    held = await lock.acquire()
    await harness.session.close()
    assert held.lost
    assert logged_warnings(caplog) == []


async def test_loss_after_the_end_of_a_scope_does_not_cancel_the_task(harness: Harness, lock: Lock) -> None:
    held = await lock.acquire()
    await LossScope(held).leave(None)
    await harness.session.close()
    assert held.lost
    assert asyncio.current_task().cancelling() == 0


async def test_block_that_has_released_its_lock_raises_nothing_for_a_deleted_key(harness: Harness, lock: Lock) -> None:
    async with lock as held:
        await harness.delete(held.key)
        assert await lock.release() is False


async def test_unnoticed_deletion_is_raised_only_if_the_body_has_raised_nothing(harness: Harness, lock: Lock) -> None:
    with pytest.raises(SessionLostError, match="another client deleted its key"):
        async with lock as held:
            await harness.delete(held.key)
    with pytest.raises(ZeroDivisionError):
        async with lock as held:
            await harness.delete(held.key)
            raise ZeroDivisionError


async def test_on_lost_event_raises_nothing_for_a_deleted_key(harness: Harness) -> None:
    async with Lock(harness.kv, "x", session=harness.session, on_lost="event") as held:
        await harness.delete(held.key)


async def test_holder_keeps_its_lock_while_its_session_is_only_suspended(harness: Harness, lock: Lock) -> None:
    async with lock as held:
        await harness.delay_renewals()
        harness.session._changed(harness.session.state)
        held.check()


async def test_end_of_the_session_wakes_a_holder_that_waits_for_the_loss(harness: Harness, lock: Lock) -> None:
    waiting = harness.start((await lock.acquire()).lost.wait())
    await harness.session.close()
    await result(waiting)


async def test_handle_keeps_the_first_reason_why_it_ended(harness: Harness, lock: Lock) -> None:
    released = await lock.acquire()
    await lock.release()
    released._dismiss()
    deleted = await lock.acquire()
    harness.fire_timers()
    await harness.delete(deleted.key)
    await result(deleted.lost.wait())
    await lock.release()
    await harness.session.close()
    assert "it was released" in str(released.lost_error())
    assert "another client deleted its key" in str(deleted.lost_error())


async def test_multilock_check_sees_a_loss_that_only_the_clock_knows(harness: Harness) -> None:
    held = await MultiLock(harness.kv, ["x", "y"], session=harness.session).acquire()
    held.check()
    assert held.session is harness.session
    assert held[b"y"] is held["y"]
    await harness.lose_session()
    with pytest.raises(SessionLostError, match="lock 'x' is no longer held"):
        held.check()


async def test_released_multilock_reports_its_release(harness: Harness) -> None:
    async with MultiLock(harness.kv, ["x", "y"], session=harness.session) as held:
        pass
    with pytest.raises(SessionLostError, match="lock 'x' is no longer held: it was released"):
        held.check()
    assert all(lock.lost for lock in held)


async def test_claim_is_guarded_by_its_create_revision(harness: Harness) -> None:
    await harness.other.put("claim", "")
    token = (await harness.other.get("claim")).create_revision
    held = Held(Claim(harness.kv, "claim", token), harness.session, what="a job")
    held.check()
    assert (held.key, held.fencing_token) == ("claim", token)
    assert await harness.kv.txn(when=[held.guard()])
    await harness.delete("claim")
    await harness.other.put("claim", "")
    assert not await harness.kv.txn(when=[held.guard()])
