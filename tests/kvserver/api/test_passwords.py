"""Passwords are hashed as in etcd, and verified ones are cached."""

from __future__ import annotations

import asyncio
import threading
from unittest.mock import patch

import bcrypt
import pytest

from kvserver import errors, limits
from kvserver.api import passwords as module
from kvserver.api.passwords import Passwords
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
        # As in etcd, bcrypt ignores everything after the first 72 bytes of a password.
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


def log_in_fleet(tried: list[str], hashed: str) -> tuple[list[bool], list[bytes]]:
    """Try each password from its own address. Return the verdicts, and the salt of each bcrypt run."""

    async def main() -> list[bool]:
        passwords = Passwords(5)
        logins = (passwords.matches(word, hashed, user="app", client=str(number)) for number, word in enumerate(tried))
        return await asyncio.gather(*logins)

    with patch.object(bcrypt, "hashpw", wraps=bcrypt.hashpw) as hashpw:
        return asyncio.run(main()), [call.args[1] for call in hashpw.call_args_list]


def test_fleet_with_one_password_costs_one_bcrypt_run_per_thread() -> None:
    verdicts, salts = log_in_fleet(["pw"] * 300, bcrypt.hashpw(b"pw", bcrypt.gensalt(5)).decode())
    assert all(verdicts)
    assert len(salts) <= 2


def test_each_guess_among_a_fleet_costs_a_bcrypt_run() -> None:
    verdicts, salts = log_in_fleet(["pw", "guess"] * 10, bcrypt.hashpw(b"pw", bcrypt.gensalt(5)).decode())
    assert verdicts == [True, False] * 10
    assert len(salts) > 10


@pytest.mark.parametrize("is_known", [True, False])
def test_unknown_user_costs_as_much_as_a_wrong_password(is_known: bool) -> None:
    hashed = bcrypt.hashpw(b"pw", bcrypt.gensalt(5)).decode() if is_known else ""
    verdicts, salts = log_in_fleet(["", "guess", "guess"], hashed)
    assert not any(verdicts)
    assert [salt[:7] for salt in salts] == [b"$2b$05$"] * 3


def test_password_hashing_is_rejected_when_too_many_requests_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PASSWORDS_WAITING_MAX", 3)
    all_requested = threading.Event()
    real_hashpw = bcrypt.hashpw

    # A hash that finished before the last request was made would free a place in the queue.
    def held_hashpw(password: bytes, salt: bytes) -> bytes:
        all_requested.wait()
        return real_hashpw(password, salt)

    monkeypatch.setattr(bcrypt, "hashpw", held_hashpw)

    async def main() -> None:
        passwords = Passwords(4)
        requests = [asyncio.create_task(passwords.hash("pw")) for _ in range(5)]
        asyncio.get_running_loop().call_soon(all_requested.set)
        results = await asyncio.gather(*requests, return_exceptions=True)
        assert [type(result) for result in results] == [str] * 3 + [errors.TooManyRequestsError] * 2

    asyncio.run(main())
