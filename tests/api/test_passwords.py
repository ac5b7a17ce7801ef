"""Passwords are hashed as in etcd, and verified ones are cached."""

from __future__ import annotations

import asyncio
import threading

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
