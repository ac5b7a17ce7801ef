"""The web API. The worker never imports this module."""

import logging
import os
from collections.abc import Iterator
from typing import Annotated, Literal

from fastapi import Depends, FastAPI, HTTPException, Response
from prometheus_client import make_asgi_app
from pydantic import BaseModel, StringConstraints
from sqlalchemy import select
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

from shop.database import outbox, sessions
from shop.errors import add_error_responses
from shop.models import Account, Order, OrderPlaced
from shop.service import svc
from shop.tasks import send_receipt

logging.basicConfig(level=logging.INFO, format="%(levelname)s %(name)s: %(message)s")

svc.register(port=int(os.environ.get("PORT", 8000)), check="/health/live")
pricing = svc.discover("pricing", cache="cache/pricing-instances.json")
http = svc.httpx(services=[pricing])
app = FastAPI(lifespan=svc.lifespan)
app.mount("/metrics", make_asgi_app(svc.metrics()))
add_error_responses(app)

Name = Annotated[str, StringConstraints(pattern=r"^[\w-]+$", max_length=64)]


class Cart(BaseModel):
    customer: Name
    item: Name


class Statement(BaseModel):
    points: int
    orders: list[str]


def get_session() -> Iterator[Session]:
    with sessions() as session:
        yield session


async def get_price(cart: Cart) -> int:
    response = await http.get(f"http://pricing/prices/{cart.item}")  # any instance of "pricing"
    if response.status_code == 404:
        raise HTTPException(422, "no such item")
    return int(response.raise_for_status().json())


@app.put("/orders/{order_id}")
def place_order(
    order_id: Name,
    cart: Cart,
    cents: Annotated[int, Depends(get_price)],
    session: Annotated[Session, Depends(get_session)],
) -> OrderPlaced:
    """Place an order. The client chooses its id, so it can safely repeat the request."""
    session.add(Order(id=order_id, customer=cart.customer, item=cart.item, cents=cents))
    try:
        session.flush()
    except IntegrityError:
        session.rollback()
        order = session.get_one(Order, order_id)
        if (order.customer, order.item) != (cart.customer, cart.item):
            raise HTTPException(409, "another order has this id") from None
        return OrderPlaced(id=order.id, customer=order.customer, cents=order.cents)

    event = OrderPlaced(id=order_id, customer=cart.customer, cents=cents)
    outbox.publish(session, "orders", event, key=cart.customer)
    outbox.enqueue(session, send_receipt, order_id, cart.customer)
    session.commit()  # the order, its event and its job commit together
    return event


@app.get("/statements/{customer}")
def get_statement(customer: Name, session: Annotated[Session, Depends(get_session)]) -> Statement:
    """List a customer's whole history. That is expensive, so each may run only one at a time."""
    with svc.lock("locks/statements/{customer}", customer=customer, timeout=0):
        points = session.scalar(select(Account.points).filter_by(customer=customer))
        orders = session.scalars(select(Order.id).filter_by(customer=customer))
        return Statement(points=points or 0, orders=sorted(orders))


@app.get("/health/{probe}")
async def health(probe: Literal["live", "ready"]) -> Response:
    return Response(status_code=200 if getattr(svc.health(), probe) else 503)
