"""A server with authentication, and users that have only the given permissions."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from itertools import count

import pytest

from recipes import Client
from recipes.client.auth import Permission
from tests.support.processes import NodeProcess

SECONDS_MAX = 60
_numbers = count(1)


@pytest.fixture(scope="module")
def guarded() -> Iterator[NodeProcess]:
    """A node with a user root."""

    async def enable(endpoint: str) -> None:
        async with Client(endpoint) as kv:
            await kv.auth.add_user("root", "root")
            await kv.auth.grant_role("root", "root")
            await kv.auth.enable()

    with NodeProcess(args=["--bcrypt-cost=4"]) as node:
        asyncio.run(enable(node.endpoint))
        yield node


@asynccontextmanager
async def as_user(node: NodeProcess, granted: Sequence[Permission]) -> AsyncIterator[Client]:
    """Log in as a new user who may do this and nothing else."""
    name = f"user{next(_numbers)}"
    async with Client(node.endpoint, user="root", password="root") as root:
        await root.auth.add_user(name, "pw")
        await root.auth.add_role(name)
        await root.auth.grant_role(name, name)
        for one in granted:
            await root.auth.grant_permission(name, one.access, one.key, range_end=one.range_end or None)
    async with Client(node.endpoint, user=name, password="pw") as kv, asyncio.timeout(SECONDS_MAX):
        yield kv
