"""The rows of authentication: what the server's permission checks and changes to users and roles cost."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count

from recipes import Client, Put
from tests.bench.growth.row import LINEAR, Operation, Prepare, Row
from tests.bench.growth.trial import PASSWORD, TTL_SECONDS, USER, Trial

PREFIXES = ("orders/", "stock/")
"""The role does not cover the keys between these two."""

PUTS_PER_TXN = 100


async def lease_with_keys(trial: Trial, size: int, prefixes: tuple[str, ...]) -> int:
    lease = await trial.client.grant_lease(TTL_SECONDS)
    puts = [Put(f"{prefixes[number % len(prefixes)]}{number}", "", lease=lease) for number in range(size)]
    for start in range(0, size, PUTS_PER_TXN):
        await trial.elsewhere(trial.root.txn(then=puts[start : start + PUTS_PER_TXN]))
    return lease


async def put_with_lease(trial: Trial, size: int, *, prefixes: tuple[str, ...] = PREFIXES) -> Operation:
    lease = await lease_with_keys(trial, size, prefixes)
    numbers = count()
    return lambda: trial.client.put(f"orders/new-{next(numbers)}", "", lease=lease)


async def renew(trial: Trial, size: int) -> Operation:
    lease = await lease_with_keys(trial, size, PREFIXES)
    return partial(trial.client.keep_lease_alive, lease)


def granting(trial: Trial) -> Operation:
    """Return an operation that adds a permission to the user's role."""
    numbers = count()
    return lambda: trial.elsewhere(trial.root.auth.grant_permission(USER, "read", f"granted/{next(numbers)}"))


async def grant_and_put_with_lease(trial: Trial, size: int) -> Operation:
    grant, put = granting(trial), await put_with_lease(trial, size)

    async def operation() -> None:
        await grant()
        await put()

    return operation


async def open_watches(trial: Trial, size: int) -> None:
    for number in range(size):
        await trial.enter(trial.client.watch(f"orders/{number}"))


async def add_permissions(trial: Trial, size: int) -> None:
    for number in range(size):
        await trial.elsewhere(trial.root.auth.grant_permission(USER, "readwrite", f"other/{number}/", prefix=True))


async def add_users(trial: Trial, size: int) -> None:
    for number in range(size):
        await trial.elsewhere(add_user(trial, f"other-{number}"))


async def add_user(trial: Trial, name: str) -> None:
    """Add a user with a role of the same name."""
    await trial.root.auth.add_role(name)
    await trial.root.auth.add_user(name, None)
    await trial.root.auth.grant_role(name, name)


def adding_user(trial: Trial) -> Operation:
    numbers = count()
    return lambda: trial.elsewhere(add_user(trial, f"new-{next(numbers)}"))


def revoking(trial: Trial) -> Operation:
    """Return an operation that grants a permission and revokes it again."""

    async def operation() -> None:
        await trial.elsewhere(trial.root.auth.grant_permission(USER, "read", "granted"))
        await trial.elsewhere(trial.root.auth.revoke_permission(USER, "granted"))

    return operation


def writing(trial: Trial) -> Operation:
    """Return an operation that writes a key and reads it."""

    async def operation() -> None:
        await trial.client.put("orders/1", "")
        await trial.client.get("orders/1")

    return operation


def logging_in(trial: Trial) -> Operation:
    async def operation() -> None:
        async with Client(trial.endpoint, user=USER, password=PASSWORD) as client:
            await client.get("orders/1")

    return operation


def beside(fill: Callable[[Trial, int], Awaitable[None]], create: Callable[[Trial], Operation]) -> Prepare:
    """Return a row's ``prepare``, which first fills the store to the size and then creates the operation."""

    async def prepare(trial: Trial, size: int) -> Operation:
        await fill(trial, size)
        return create(trial)

    return prepare


ROWS = [
    Row("put with a lease", "keys of the lease", 100, put_with_lease),
    # This row counts allocated bytes. Keys under one prefix need only one permission check, so a call count would not
    # reveal a scan of all of them.
    Row(
        "put with a lease",
        "keys of the lease under one prefix",
        2000,
        partial(put_with_lease, prefixes=PREFIXES[:1]),
        counts_bytes=True,
    ),
    Row("renew a lease", "keys of the lease", 100, renew),
    Row("grant a permission and put with a lease", "keys of the lease", 100, grant_and_put_with_lease),
    Row("grant a permission", "watches", 50, beside(open_watches, granting)),
    Row("add a user and a role", "watches", 50, beside(open_watches, adding_user)),
    Row("revoke a permission", "watches", 50, beside(open_watches, revoking), LINEAR),
    Row("put and get", "permissions of the role", 30, beside(add_permissions, writing)),
    Row("grant a permission", "permissions of the role", 30, beside(add_permissions, granting), LINEAR),
    Row("put and get", "users", 20, beside(add_users, writing)),
    Row("log in and get", "users", 20, beside(add_users, logging_in)),
    Row("add a user and a role", "users", 20, beside(add_users, adding_user)),
]
