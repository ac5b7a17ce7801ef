"""Passwords: hashed as etcd does, known again at once, and not to be guessed quickly."""

from __future__ import annotations

import asyncio

import bcrypt
import pytest

from kvserver import errors, limits
from kvserver.api import passwords as module
from kvserver.api.passwords import LoginThrottle, Passwords
from kvserver.errors import KvError


def test_bcrypt_hash_matches_only_the_right_password() -> None:
    async def main() -> None:
        passwords = Passwords(4)
        hashed = await passwords.hash("p\0w")
        assert bcrypt.checkpw(b"p\0w", hashed.encode())
        for _ in range(2):
            assert await passwords.matches("p\0w", hashed, user="ann", client="here")
        for password, of in (("p", hashed), ("", hashed), ("", ""), ("p\0w", "")):
            assert not await passwords.matches(password, of, user="bob", client="here")

    asyncio.run(main())


def test_password_check_accepts_etcd_style_bcrypt_hashes() -> None:
    hashed = bcrypt.hashpw(b"x" * 72, bcrypt.gensalt(4, prefix=b"2a")).decode()

    async def main() -> None:
        assert await Passwords(10).matches("x" * 72, hashed, user="ann", client="here")
        # Bytes beyond the 72nd count for nobody, in etcd neither.
        assert await Passwords(10).matches("x" * 80, hashed, user="ann", client="here")

    asyncio.run(main())


def test_password_over_72_bytes_is_rejected() -> None:
    with pytest.raises(KvError, match="exceeds 72 bytes"):
        asyncio.run(Passwords(4).hash("\u00e9" * 37))


def test_verified_password_is_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        passwords = Passwords(4)
        hashed = await passwords.hash("pw")
        assert await passwords.matches("pw", hashed, user="ann", client="here")
        monkeypatch.setattr(module, "_hash", None)
        assert all(await asyncio.gather(*(passwords.matches("pw", hashed, user="ann", client="") for _ in range(100))))

    asyncio.run(main())


def test_password_hashing_is_rejected_when_too_many_requests_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PASSWORDS_WAITING_MAX", 3)

    async def main() -> None:
        passwords = Passwords(4)
        results = await asyncio.gather(*(passwords.hash("pw") for _ in range(5)), return_exceptions=True)
        assert [type(result) for result in results] == [str] * 3 + [errors.TooManyRequestsError] * 2

    asyncio.run(main())


def test_failed_logins_back_off_per_client() -> None:
    guesses = LoginThrottle()
    now, waits = 100.0, []
    for _ in range(20):
        wait = guesses.wait("there", "root", now)
        waits.append(round(wait, 6))
        now += wait
        guesses.record("there", "root", False, now)
    assert waits[: limits.PASSWORDS_WRONG_FREE] == [0.0] * limits.PASSWORDS_WRONG_FREE
    assert waits == sorted(waits)
    assert waits[-1] == pytest.approx(limits.PASSWORD_PAUSE_MAX_SECONDS)
    assert guesses.wait("here", "root", now) == guesses.wait("there", "ann", now) == 0
    # More connections do not help: the next ones wait behind each other, and the rest is refused.
    queue = [guesses.wait("there", "root", now) for _ in range(2)]
    assert queue == pytest.approx([5, 10])
    with pytest.raises(errors.TooManyRequestsError):
        guesses.wait("there", "root", now)
    guesses.record("there", "root", True, now)
    assert guesses.wait("there", "root", now) == 0


def test_login_throttle_tracks_a_bounded_number_of_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PASSWORD_GUESSERS_MAX", 2)
    monkeypatch.setattr(limits, "PASSWORDS_WRONG_FREE", 1)
    guesses = LoginThrottle()
    for client in ("a", "b", "c"):
        guesses.record(client, "root", False, 100)
    assert [guesses.wait(client, "root", 100) > 0 for client in ("a", "b", "c")] == [False, True, True]


@pytest.fixture
def turns(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Record the throttle's delay for each password check, without waiting for it."""
    delays: list[float] = []
    wait = LoginThrottle.wait

    def record(throttle: LoginThrottle, client: str, user: str, now: float) -> float:
        delays.append(wait(throttle, client, user, now))
        return 0.0

    monkeypatch.setattr(LoginThrottle, "wait", record)
    return delays


@pytest.mark.asyncio
@pytest.mark.parametrize("user_was_deleted", [True, False])
async def test_retries_of_a_rejected_login_do_not_delay_it_once_it_is_right(
    turns: list[float], user_was_deleted: bool
) -> None:
    passwords = Passwords(4)
    before = "" if user_was_deleted else await passwords.hash("other")
    for _ in range(10):
        retries = [passwords.matches("pw", before, user="app", client="here") for _ in range(10)]
        assert not any(await asyncio.gather(*retries))
    assert await passwords.matches("pw", await passwords.hash("pw"), user="app", client="here")
    assert turns == [0, 0]


@pytest.mark.asyncio
async def test_repeated_logins_do_not_give_a_guesser_more_turns(turns: list[float]) -> None:
    passwords = Passwords(4)
    hashed = await passwords.hash("pw")
    for guess in range(limits.PASSWORDS_WRONG_FREE + 1):
        for password in (f"guess {guess}", "guess 0"):
            assert not await passwords.matches(password, hashed, user="root", client="there")
    assert len(turns) == limits.PASSWORDS_WRONG_FREE + 1
    assert passwords._throttle._failures["there", "root"][0] == len(turns)


@pytest.mark.asyncio
async def test_rejected_logins_are_cached_per_client_and_user_up_to_a_limit(
    turns: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "PASSWORDS_REJECTED_MAX", 2)
    passwords = Passwords(4)
    for client, user in (("a", "ann"), ("b", "ann"), ("a", "bob"), ("a", "ann")):
        assert not await passwords.matches("pw", "", user=user, client=client)
    assert len(turns) == 4
