"""Orders, on FastAPI. A task takes each order through reserve, charge and ship.

    uvicorn examples.shop.orders:app --port 8000
    kvctl serve examples.shop.orders:svc

Each step is idempotent and ends with a checkpoint. If the worker dies, another one resumes there.

The orders are in the store, so one txn saves an order and publishes its event. With a SQL database
that takes an outbox: see docs/tutorials/use-a-database.md.
"""

from collections.abc import Mapping
from typing import Annotated

from fastapi import FastAPI, Header, HTTPException, Path

from examples.shop import telemetry
from examples.shop.models import Cart, Order, Settings, Status
from examples.shop.proto.warehouse_pb2 import Parcel
from examples.shop.proto.warehouse_pb2_grpc import WarehouseStub
from recipes import Compare, CreateRevision, Handoff, HeldLock, Job, Put, QueueItem, Service
from recipes.integrations.grpc import AsyncChannel

telemetry.configure("orders")
svc = Service("orders", workers=False, ttl=5)
settings = svc.config("config/shop", Settings)
http = svc.httpx(services=["billing"], timeout=30)
warehouse = WarehouseStub(AsyncChannel(svc.client, "warehouse"))
app = FastAPI(lifespan=svc.lifespan)


@app.get("/prices/{item}")
async def price(item: str, user: str) -> int:
    shop = settings.current
    if item not in shop.prices:
        raise HTTPException(404, "no such item")
    return shop.prices[item] + (0 if shop.free_shipping.enabled_for(user) else shop.shipping_cents)


@app.put("/orders/{order_id}", status_code=202)
async def place(
    order_id: Annotated[int, Path(gt=0, lt=2**63)],
    cart: Cart,
    request_id: Annotated[str, Header(max_length=100)] = "",
) -> Order:
    """Save, announce and enqueue the order in one txn. Repeating the request changes nothing."""
    order = Order(id=order_id, cents=await price(cart.item, cart.user), **cart.model_dump())
    headers = {"request-id": request_id}
    task = await fulfil.options(headers=headers).prepare(order_id)
    await save(order, task, when=CreateRevision(f"orders/{order_id}") == 0, headers=headers)
    return await load(order_id)


@app.get("/orders/{order_id}")
async def load(order_id: int) -> Order:
    if (stored := await svc.client.get(f"orders/{order_id}")) is None:
        raise HTTPException(404, "no such order")
    return stored.json(Order)


@app.delete("/orders/{order_id}")
@svc.locked("locks/orders/{order_id}", timeout=30)
async def cancel(held: HeldLock, order_id: int) -> Order:
    """Undo the reservation and the charge, unless the parcel has left."""
    order = await load(order_id)
    status: Status = "shipped"
    if (await warehouse.Release(parcel(order), timeout=30)).ok:
        (await http.delete(f"http://billing/charges/{order_id}")).raise_for_status()
        status = "cancelled"
    if order.status != status:
        await checkpoint(held, order, status, {})
    return order


async def compensate(letter: QueueItem) -> None:
    await cancel(**letter.json(dict[str, int]))


# The demo gives up within seconds; the default retries for seven minutes.
@svc.task(max_tries=3, retry_delay=0.5, concurrency=8, timeout=300, on_dead_letter=compensate)
@svc.locked("locks/orders/{order_id}", timeout=60)
async def fulfil(held: HeldLock, job: Job, order_id: int) -> None:
    order = await load(order_id)
    if order.status == "placed":
        if not (await warehouse.Reserve(parcel(order), timeout=30)).ok:
            return await job.reject("out of stock")
        await checkpoint(held, order, "reserved", job.headers)
    if order.status == "reserved":
        # The order id is the idempotency key: a worker that repeats this step charges nothing.
        charge = await http.put(f"http://billing/charges/{order_id}", json=order.model_dump())
        charge.raise_for_status()
        await checkpoint(held, order, "charged", job.headers)
    if order.status == "charged":
        if not (await warehouse.Ship(parcel(order), timeout=120)).ok:
            return await job.reject("the reservation was released")
        await checkpoint(held, order, "shipped", job.headers)
    return None


def parcel(order: Order) -> Parcel:
    return Parcel(order_id=order.id, item=order.item, country=order.country)


async def checkpoint(
    held: HeldLock, order: Order, status: Status, headers: Mapping[str, str]
) -> None:
    """The guard rejects the write of a worker that was paused and has lost the lock."""
    order.status = status
    if not await save(order, when=held.guard(), headers=headers):
        raise held.lost_error()


async def save(order: Order, *also: Handoff, when: Compare, headers: Mapping[str, str]) -> bool:
    event = await svc.prepare_publish("order-events", order, key=str(order.id), headers=headers)
    put = Put(f"orders/{order.id}", order)
    return (await svc.client.txn(when=[when], then=[put, event, *also])).succeeded
