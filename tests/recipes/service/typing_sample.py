"""What type checkers must see through ``Service``'s decorators. Checked by ``make lint`` and ``make pyright``; not run.

A line with ``type: ignore`` must be an error: both checkers report a comment that suppresses nothing.
"""

# pyright: reportUnnecessaryTypeIgnoreComment=error

import io
from collections.abc import Iterator
from typing import assert_type

from pydantic import BaseModel

from recipes import (
    CancelResult,
    Fire,
    Handoff,
    HeldLock,
    HeldPermit,
    Job,
    JobStatus,
    Leadership,
    Service,
    TaskStats,
    sync,
)


class Order(BaseModel):
    id: int


svc = Service("orders")


@svc.task
async def bare(order: Order, express: bool = False) -> int:
    return order.id


@svc.task
async def bare_with_job(job: Job, order_id: int) -> None: ...


@svc.task(max_tries=3)
async def with_job(job: Job, order_id: int, *, note: str = "") -> None: ...


@svc.task()
def on_thread(order_id: int) -> str:
    return ""


@svc.task()
async def no_arguments() -> None: ...


@svc.locked("orders/{order_id}")
async def locked(order_id: int) -> str:
    return ""


@svc.locked("orders/{order_id}")
async def with_lock(held: HeldLock, order_id: int) -> str:
    return ""


@svc.locked("orders/{order_id}", skip=True)
async def skipping(held: HeldLock, order_id: int) -> str:
    return ""


@svc.locked("exports", limit=3)
async def with_permit(held: HeldPermit) -> None: ...


@svc.task()
@svc.locked("orders/{order_id}")
async def stacked(held: HeldLock, job: Job, order_id: int) -> None: ...


@svc.subscribe("order-events")
async def bill(order: Order) -> None: ...


@svc.cron("0 3 * * *")
async def report(fire: Fire) -> int:
    return 0


@svc.leader("reconciler")
async def reconcile(leadership: Leadership) -> None: ...


async def use_async(job: Job, fire: Fire, held: HeldLock) -> None:
    assert_type(await bare(Order(id=7)), int)
    assert_type(await bare.enqueue(Order(id=7), express=True), str)
    assert_type(await bare.prepare(Order(id=7)), Handoff)
    assert_type(await bare.status("7"), JobStatus | None)
    assert_type(await bare.stats(), TaskStats)
    assert_type(await bare.cancel("7"), CancelResult)
    assert_type(await bare_with_job.enqueue(7), str)
    assert_type(await bare_with_job.enqueue_many([(7,), {"order_id": 8}]), list[str])
    assert_type((await bare_with_job.schedule("hourly", 3600, args=(7,))).name, str)
    assert_type(await bare_with_job.unschedule("hourly"), bool)
    assert_type(await with_job.options(delay=5).enqueue(order_id=7, note="fragile"), str)
    assert_type(await with_job(job, 7), None)
    assert_type(on_thread(7), str)
    assert_type(await on_thread.enqueue(7), str)
    assert_type(await no_arguments.enqueue(), str)
    assert_type(await locked(order_id=7), str)
    assert_type(await with_lock(7), str)
    assert_type(await skipping(7), str | None)
    assert_type(await svc.limit("login", 5, per=60).allow("ada"), bool)
    assert_type((await svc.client.put("k", "v", ttl=60)).revision, int)
    assert_type(await with_permit(), None)
    assert_type(await stacked.enqueue(order_id=7), str)
    assert_type(await report(fire), int)
    assert_type(svc.config("config/shop", Order).current, Order)

    await bare(7)  # type: ignore[arg-type]
    await bare.enqueue(7)  # type: ignore[arg-type]
    await bare.enqueue()  # type: ignore[call-arg]
    await bare.prepare(7)  # type: ignore[arg-type]
    await bare_with_job.enqueue("7")  # type: ignore[arg-type]
    await with_job.enqueue(job)  # type: ignore[arg-type]
    await with_job.options(delay=5).enqueue(7, notes="")  # type: ignore[call-arg]
    await no_arguments.enqueue(7)  # type: ignore[call-arg]
    (await svc.client.put("k", "v", if_absent=True)).revision  # type: ignore[union-attr]  # noqa: B018
    await locked("7")  # type: ignore[arg-type]
    await with_lock(held)  # type: ignore[arg-type]
    await stacked.enqueue("7")  # type: ignore[arg-type]
    await bill(7)  # type: ignore[arg-type]
    await reconcile()  # type: ignore[call-arg]
    bare.enqueue(Order(id=7))  # type: ignore[unused-coroutine]


blocking = sync.Service("billing")


@blocking.task
def charge(order_id: int) -> bool:
    return True


@blocking.task(concurrency=4)
def refund(job: sync.Job, order_id: int) -> None: ...


@blocking.locked("orders/{order_id}")
def settle(held: sync.HeldLock, order_id: int) -> float:
    return 0.0


@blocking.locked("reindex", skip=True)
def reindex(full: bool) -> int:
    return 0


@blocking.task()
@blocking.locked("orders/{order_id}")
def audit(held: sync.HeldLock, job: sync.Job, order_id: int) -> None: ...


@blocking.around
def in_context(call: sync.HandlerCall) -> Iterator[None]:
    yield


def use_runtime() -> None:
    assert_type(blocking.resource(io.StringIO()), io.StringIO)
    assert_type(blocking.workers(), list[sync.WorkerInfo])
    assert_type(blocking.health().ok, bool)
    blocking.serve(pools=["imports"], concurrency=8)

    blocking.around(settle)  # type: ignore[type-var]
    blocking.resource(7)  # type: ignore[type-var]


def use_blocking(job: sync.Job) -> None:
    assert_type(charge(7), bool)
    assert_type(reindex(True), int | None)
    assert_type(blocking.limit("login", 5, per=60).allow("ada"), bool)
    assert_type(charge.enqueue(7), str)
    assert_type(charge.prepare(7), Handoff)
    assert_type(charge.schedule("monthly", "@monthly", args=(7,)), sync.StoredSchedule)
    assert_type(charge.unschedule("monthly"), bool)
    assert_type(charge.schedules(), list[sync.StoredSchedule])
    assert_type(charge.status("7"), JobStatus | None)
    assert_type(charge.stats(), TaskStats)
    assert_type(charge.cancel("7"), CancelResult)
    assert_type(refund.options(id="once").enqueue(order_id=7), str)
    assert_type(settle(7), float)
    assert_type(audit.enqueue(7), str)
    assert_type(blocking.config("config/shop", Order).current, Order)

    charge.enqueue("7")  # type: ignore[arg-type]
    charge.prepare("7")  # type: ignore[arg-type]
    refund.enqueue(job)  # type: ignore[arg-type]
    refund(job)  # type: ignore[call-arg]
    settle("7")  # type: ignore[arg-type]
    audit.enqueue()  # type: ignore[call-arg]


async def by_name() -> None:
    assert_type(await svc.tasks["orders.bare"].enqueue(7, express=True), str)
    assert_type(sync.Service("billing").tasks["billing.charge"].status("id"), JobStatus | None)
