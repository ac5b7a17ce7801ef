"""The login throttle limits the verdicts that a guesser gets, and lets the right password in soon."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from unittest.mock import patch

import pytest

from kvserver import errors, limits
from kvserver.api.passwords import Passwords
from tests.support.virtual_time import elapsed, in_virtual_time, settle

BCRYPT_SECONDS = 0.07
PAUSE = limits.PASSWORD_PAUSE_MAX_SECONDS


class Member(Passwords):
    """Checks logins with a stand-in for bcrypt, which needs no thread and so works in virtual time."""

    def __init__(self) -> None:
        super().__init__(4)
        self.stored = "hash of right"
        self.bcrypt_runs = 0
        self.is_overloaded = False
        self._guesses = itertools.count()

    async def _run(self, work: Callable[[], bool]) -> bool:
        if self.is_overloaded:
            raise errors.TooManyRequestsError
        self.bcrypt_runs += 1
        await asyncio.sleep(BCRYPT_SECONDS)
        with patch("kvserver.api.passwords._hash", lambda password, *_: f"hash of {password.decode()}"):
            return work()

    async def log_in(self, password: str = "right", client: str = "shared", user: str = "app") -> bool | None:
        """Return the verdict, or None for "too many requests"."""
        try:
            return await self.matches(password, self.stored, user=user, client=client)
        except errors.TooManyRequestsError:
            return None

    async def guess(self, times: int = 1, client: str = "shared") -> None:
        for _ in range(times):
            await self.log_in(f"guess {next(self._guesses)}", client)

    async def seconds_to_log_in(self, client: str = "shared", user: str = "app") -> float:
        began = elapsed()
        assert await self.log_in("right", client, user)
        return round(elapsed() - began, 3)


async def throttled_member() -> Member:
    """Return a member that has cached the right password, and has just begun the longest backoff."""
    member = Member()
    assert await member.log_in()
    await member.guess(12)
    return member


@in_virtual_time()
async def test_verified_password_costs_no_further_bcrypt_run() -> None:
    member = Member()
    assert all(await asyncio.gather(*(member.log_in() for _ in range(2000))))
    assert all(await asyncio.gather(*(member.log_in(client=str(number)) for number in range(100))))
    assert (member.bcrypt_runs, elapsed()) == (1, BCRYPT_SECONDS)


@in_virtual_time()
async def test_backoff_grows_despite_right_logins_from_the_same_address() -> None:
    member = Member()
    await member.log_in()
    delays = []
    for _ in range(11):
        await member.guess()
        delays.append(await member.seconds_to_log_in())
        assert await member.seconds_to_log_in() == 0
    assert delays == [0, 0, 0, 0, 0.1, 0.2, 0.4, 0.8, 1.6, PAUSE, PAUSE]


@in_virtual_time()
async def test_backoff_applies_only_to_its_address_and_user() -> None:
    member = await throttled_member()
    assert await member.seconds_to_log_in(client="other") == await member.seconds_to_log_in(user="other") == 0
    assert await member.seconds_to_log_in() == PAUSE


@pytest.mark.parametrize("password", ["right", "wrong"])
@in_virtual_time()
async def test_login_without_a_turn_gets_the_same_response_whatever_its_password(password: str) -> None:
    member = await throttled_member()
    began = elapsed()
    # The last login comes from a legitimate client. An earlier guess of the same password must not share its success.
    logins = [asyncio.create_task(member.log_in(one)) for one in (password, "another guess", "right")]
    assert await logins[0] is None
    assert elapsed() - began == pytest.approx(PAUSE + BCRYPT_SECONDS)
    assert await asyncio.gather(*logins) == [None, False, True]


@in_virtual_time()
async def test_concurrent_guesses_get_only_the_free_verdicts() -> None:
    member = Member()
    verdicts = await asyncio.gather(*(member.log_in(str(number)) for number in range(100)))
    assert verdicts.count(False) == member.bcrypt_runs == limits.PASSWORDS_WRONG_FREE


@pytest.mark.parametrize("seconds_later", [0.01, PAUSE + 0.01, PAUSE + 0.1, 6.5])
@in_virtual_time()
async def test_right_password_works_within_seven_seconds_of_the_last_guess(seconds_later: float) -> None:
    member = await throttled_member()
    guesses = asyncio.gather(*(member.guess() for _ in range(50)))
    await asyncio.sleep(seconds_later)
    assert seconds_later + await member.seconds_to_log_in() < 7
    await guesses


@in_virtual_time()
async def test_retries_during_a_backoff_all_succeed_in_one_turn() -> None:
    member = await throttled_member()
    began = elapsed()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(member.log_in(), 1)
    assert all(await asyncio.gather(*(member.log_in() for _ in range(2000))))
    assert elapsed() - began == pytest.approx(PAUSE)


@pytest.mark.parametrize("stored", ["", "hash of other"], ids=["deleted user", "other password"])
@in_virtual_time()
async def test_retries_of_a_rejected_login_do_not_delay_it_once_it_is_right(stored: str) -> None:
    member = Member()
    member.stored = stored
    for _ in range(10):
        assert await asyncio.gather(*(member.log_in() for _ in range(10))) == [False] * 10
    member.stored = "hash of right"
    assert await member.log_in()
    assert elapsed() == 2 * BCRYPT_SECONDS


@in_virtual_time()
async def test_guess_counts_although_its_caller_disconnects() -> None:
    member = await throttled_member()
    await member.log_in()
    guess = asyncio.create_task(member.guess())
    await settle()
    guess.cancel()
    assert await member.seconds_to_log_in() > PAUSE


@in_virtual_time()
async def test_guess_counts_although_bcrypt_is_overloaded() -> None:
    member = Member()
    await member.log_in()
    member.is_overloaded = True
    await member.guess(12)
    assert await member.seconds_to_log_in() == PAUSE


@in_virtual_time()
async def test_failures_are_forgotten_after_a_quiet_period() -> None:
    member = await throttled_member()
    await asyncio.sleep(limits.PASSWORD_FAILURES_KEPT_SECONDS)
    await member.guess()
    assert await member.seconds_to_log_in() == 0


@in_virtual_time()
async def test_throttle_remembers_a_bounded_number_of_clients_and_logins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PASSWORD_GUESSERS_MAX", 2)
    monkeypatch.setattr(limits, "PASSWORDS_REJECTED_MAX", 2)
    member = Member()
    for client in "abcca":
        await member.log_in("wrong", client)
    assert member.bcrypt_runs == 4
    assert [source.client for source in member._throttle._failures] == ["c", "a"]
    assert member._throttle._waiting == member._throttle._workers == {}
