"""An async service with one task: as the lifespan of ``app``, and of an application that ``mounted`` contains."""

import asyncio

from fastapi import FastAPI
from fastapi.responses import PlainTextResponse

from recipes import Service
from tests.campaigns.frameworks.apps.slow_task import DRAIN_DELAY, POLL_SECONDS, PORT, VERSION, is_released, record_run

svc = Service("shop", ttl=60, drain=120)
svc.register(address=f"127.0.0.1:{PORT}", drain=DRAIN_DELAY)
app = FastAPI(lifespan=svc.lifespan)
mounted = FastAPI()
mounted.mount("/", app)


@app.get("/")
async def version() -> PlainTextResponse:
    return PlainTextResponse(VERSION)


@svc.task(concurrency=2)
async def work(number: int) -> None:
    record_run("began", number)
    while not is_released():  # noqa: ASYNC110, another process creates the file
        await asyncio.sleep(POLL_SECONDS)
    # This step checks that thread pools still work while the server is shutting down.
    await asyncio.to_thread(record_run, "finished", number)
