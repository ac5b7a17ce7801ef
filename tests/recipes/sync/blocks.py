"""The blocking recipes whose ``with`` block holds a lease."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from recipes import sync
from recipes.sync import Client

TTL = 600
"""Longer than any wait, so that expiry hides no leak."""

BLOCKS: dict[str, Callable[[Client], Any]] = {
    "lock": lambda kv: sync.Lock(kv, "x", ttl=TTL),
    "write lock": lambda kv: sync.RWLock(kv, "x", ttl=TTL).write_lock(),
    "multi-lock": lambda kv: sync.MultiLock(kv, ["x", "y"], ttl=TTL),
    "election": lambda kv: sync.Election(kv, "x", ttl=TTL).lead(),
    "session": lambda kv: sync.Session(kv, ttl=TTL),
    "membership": lambda kv: sync.Group(kv, "x").join("me", ttl=TTL),
}


def leased(kv: Client) -> list[str]:
    return [item.key for item in kv.range("", prefix=True) if item.lease_id]
