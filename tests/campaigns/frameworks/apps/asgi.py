"""A FastAPI service with a cron job and a leader."""

import asyncio
import os

from fastapi import FastAPI

from recipes import Fire, Leadership, Service
from tests.campaigns.frameworks.apps import DRAIN, TTL, record

svc = Service("web", ttl=TTL)
svc.register(port=int(os.environ["PORT"]), drain=DRAIN)
app = FastAPI(lifespan=svc.lifespan)


@app.get("/")
async def pid() -> int:
    return os.getpid()


@svc.cron(1, overlap="allow")
async def every_second(fire: Fire) -> None:
    record("cron", fire.time.timestamp())


@svc.leader("leader")
async def lead(leadership: Leadership) -> None:
    while True:
        record("leading", leadership.fencing_token)
        await asyncio.sleep(0.1)
