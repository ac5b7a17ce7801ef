"""The rows of service discovery."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import count

from recipes import Discovery, Ejection, Instance, Put, Registry, Rendezvous
from recipes.formats import Native
from tests.bench.growth.row import LINEAR, Operation, Row
from tests.bench.growth.trial import TTL_SECONDS, Trial

PREFIXES = ("services/api/", "services/service-")

TAGS = ("blue", "green")
PUTS_PER_TXN = 100


async def store_instances(trial: Trial, instances: int, version: int = 0) -> None:
    records = [
        Instance("api", f"{number:05}", f"host-{number}:80", tags=(TAGS[number % 2],), version=str(version))
        for number in range(instances)
    ]
    puts = [Put(Native().prefix("api") + record.id, Native().encode(record, TTL_SECONDS)) for record in records]
    for start in range(0, instances, PUTS_PER_TXN):
        await trial.other.txn(then=puts[start : start + PUTS_PER_TXN])


async def open_view(trial: Trial, size: int) -> Operation:
    await trial.elsewhere(store_instances(trial, size))

    async def operation() -> None:
        async with Discovery(trial.client, "api") as view:
            assert len(view.instances) == size

    return operation


async def change(
    trial: Trial, size: int, *, changes_all: bool = False, picks: bool = False, has_cache: bool = False
) -> Operation:
    await trial.elsewhere(store_instances(trial, size))
    cache = trial.folder / f"instances-{size}.json" if has_cache else None
    view = await trial.enter(Discovery(trial.client, "api", cache=cache))
    changed = asyncio.Event()
    view.on_change(lambda _: changed.set())
    versions = count(1)

    async def operation() -> None:
        changed.clear()
        await trial.elsewhere(store_instances(trial, size if changes_all else 1, next(versions)))
        await changed.wait()
        if picks:
            view.pick()

    return operation


async def change_among_services(trial: Trial, size: int) -> Operation:
    for number in range(size - 1):
        await trial.enter(Discovery(trial.client, f"service-{number}"))
    return await change(trial, 1, picks=True)


async def pick(trial: Trial, size: int, *, strategy: Rendezvous | None = None, ejects: bool = False) -> Operation:
    await trial.elsewhere(store_instances(trial, size))
    view = await trial.enter(Discovery(trial.client, "api", strategy=strategy, ejection=Ejection(failures=1)))
    if ejects:
        view.report(view.pick(), failed=True)
        assert view.ejected

    async def operation() -> None:
        for tag in TAGS:
            view.pick(key="customer", tags=[tag])

    return operation


async def register(trial: Trial, size: int) -> Operation:
    await trial.elsewhere(store_instances(trial, size))
    return lambda: trial.enter(Registry(trial.client).register("api", "host:80"))


ROWS = [
    Row("register", "instances", 100, register),
    Row("open a view", "instances", 100, open_view, LINEAR, repeats=1),
    Row("one instance changes", "instances", 100, change),
    Row("one instance changes", "services", 50, change_among_services),
    Row("all instances change", "instances", 200, partial(change, changes_all=True), LINEAR, repeats=1),
    Row("pick", "instances", 100, pick),
    Row(
        "first pick after a change",
        "instances",
        100,
        partial(change, picks=True),
        8,
        reason="It lists the candidates again.",
    ),
    Row(
        "change with a cache file",
        "instances",
        100,
        partial(change, has_cache=True),
        11,
        reason="The whole file is written.",
    ),
    Row(
        "pick with Rendezvous",
        "instances",
        100,
        partial(pick, strategy=Rendezvous()),
        11,
        reason="It scores every instance.",
    ),
    Row(
        "pick by alternating tags during an ejection",
        "instances",
        100,
        partial(pick, ejects=True),
        7,
        counts_bytes=True,
        reason="Each change of tags filters the instances again.",
    ),
]
