"""Two services for ``role grant-service``. Between them they use every kind of declaration."""

from __future__ import annotations

import asyncio

from pydantic import BaseModel

from recipes import Job, Service

NAMESPACE = "eu/"

seen: list[str] = []


class Settings(BaseModel):
    price: int = 1


orders = Service("orders", namespace=NAMESPACE, ttl=600)
orders.register(address="10.0.0.1:80", check=None, drain=0)
orders.topic("events", keep_messages=1000)
settings = orders.config("config/orders", Settings, default=Settings())
billing_instances = orders.discover("billing")


async def record_dead_letter(letter: object) -> None:
    seen.append("dead letter")


@orders.task(max_items=100, on_dead_letter=record_dead_letter)
@orders.locked("locks/order-{text}")
async def ship(job: Job, text: str) -> None:
    seen.append(text)
    if text == "broken":
        await job.reject("by the test")


@orders.task(pool="imports")
async def endless() -> None:
    seen.append("endless")
    try:
        await asyncio.Event().wait()
    finally:
        seen.append("cancelled")


@orders.cron("0 3 1 1 *")
async def yearly() -> None:
    seen.append("yearly")


@orders.leader("boss")
async def lead() -> None:
    seen.append("leads")
    await asyncio.Event().wait()


billing = Service("billing", namespace=NAMESPACE, ttl=600)
billing.config("config/billing", Settings, default=Settings())
billing.httpx(services=["orders"])


@billing.subscribe("events", replay=True, max_tries=1, on_dead_letter=record_dead_letter)
async def invoice(event: str) -> None:
    seen.append(event)
    if event == "bad event":
        raise ValueError(event)


@billing.subscribe("prices", broadcast=True)
async def forget_price(product: str) -> None:
    seen.append(product)


refunds = billing.limit("billing-refunds", 1, per=3600)


@billing.cron(1, retry=True)
async def tick() -> None:
    seen.append("tick")


unbounded = Service("unbounded")


@unbounded.locked("{name}")
async def anything(name: str) -> None: ...
