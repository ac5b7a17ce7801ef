"""Celery tasks that run one at a time for each customer, and a schedule without a leader."""

import os

from celery import Celery, signals

from recipes.sync import HeldLock, Put, Service

svc = Service("shop")
app = Celery("shop", broker=os.environ.get("BROKER", "amqp://localhost"))
app.conf.beat_scheduler = "recipes.integrations.celery:Scheduler"
app.conf.beat_schedule = {"fee": {"task": "charge", "schedule": 3600, "args": ["ada", 1]}}


@signals.worker_init.connect
def start_service(**_: object) -> None:
    svc.start()


@app.task(name="charge", autoretry_for=[TimeoutError], retry_backoff=True)
@svc.locked("locks/customers/{customer}", timeout=10)
def charge(held: HeldLock, customer: str, amount: int) -> None:
    item = svc.client.get(f"balances/{customer}")
    balance = (int(item.text) if item else 0) + amount
    if not svc.client.txn(when=[held.guard()], then=[Put(f"balances/{customer}", str(balance))]):
        raise TimeoutError("the lock expired")
