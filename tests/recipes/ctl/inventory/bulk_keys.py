"""Writes many keys in few transactions."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

from recipes import Client, Put


async def fill(kv: Client, keys: Iterable[str], lease: int = 0) -> None:
    left: Iterator[str] = iter(keys)
    while some := list(islice(left, 100)):
        await kv.txn(then=[Put(key, "x", lease=lease or None) for key in some])
