"""A service with a subscriber and a leader, whose workers serve their metrics as the guide shows."""

import asyncio

from fastapi import FastAPI
from prometheus_client import CollectorRegistry, make_asgi_app
from prometheus_client.multiprocess import MultiProcessCollector

from recipes import Service
from tests.campaigns.frameworks.apps import record

svc = Service("shop", ttl=60)
app = FastAPI(lifespan=svc.lifespan)
registry = CollectorRegistry()
MultiProcessCollector(registry)
app.mount("/metrics", make_asgi_app(registry))


@svc.subscribe("greetings", broadcast=True)
async def greet(text: str) -> None:
    record("greeted", text)


@svc.leader("planner")
async def plan() -> None:
    record("elected")
    await asyncio.Event().wait()


@svc.subscribe("orders", timeout=60)
async def ship(order: str) -> None:
    record("shipped", order)
