"""The handlers, which the worker runs: plain ones on threads, and async ones on its event loop."""

import asyncio

from sqlalchemy import func, select

from recipes.sync import Delivery
from shop.database import inbox, sessions
from shop.models import Account, Order, OrderPlaced
from shop.service import settings, svc


# With max_tries=None, events wait while the database is down, and do not become dead letters.
@svc.subscribe("orders", group="points", replay=True, max_tries=None, timeout=60)
def award_points(event: OrderPlaced, delivery: Delivery) -> None:
    with sessions.begin() as session:
        if not inbox.claim(session, delivery):
            return  # this event was applied before
        account = session.get(Account, event.customer, with_for_update=True)
        if account is None:
            account = Account(customer=event.customer, points=0)
            session.add(account)
        account.points += event.cents // settings.current.cents_per_point


@svc.task(concurrency=10, timeout=20, max_items=100_000)
async def send_receipt(order_id: str, customer: str) -> None:
    # A job can run twice, so give your mail provider the order's id as an idempotency key.
    print(f"receipt for order {order_id} sent to {customer}", flush=True)


@svc.leader("bestseller")
async def announce_bestseller() -> None:
    """Publish each change of the bestseller. Only one worker polls, however many there are."""
    announced = None
    while True:
        item = await asyncio.to_thread(find_bestseller)
        if item is not None and item != announced:
            await svc.publish("bestsellers", item)
            announced = item
        await asyncio.sleep(5)


def find_bestseller() -> str | None:
    ranking = select(Order.item).group_by(Order.item).order_by(func.count().desc(), Order.item)
    with sessions() as session:
        return session.scalar(ranking.limit(1))
