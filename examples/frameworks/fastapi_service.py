"""A FastAPI service with registration, live settings, a background task and a cron job."""

import os

from fastapi import FastAPI
from pydantic import BaseModel

from recipes import Service


class Settings(BaseModel):
    greeting: str = "hello"


svc = Service("greeter")
svc.register(port=int(os.environ.get("PORT", 8001)))
settings = svc.config("config/greeter", Settings, default=Settings())
app = FastAPI(lifespan=svc.lifespan)


@app.get("/greet/{name}")
async def greet(name: str) -> str:
    await remember.enqueue(name)
    return f"{settings.current.greeting}, {name}"


@svc.task(timeout=60)
async def remember(name: str) -> None:
    await svc.client.put(f"guests/{name}", "greeted")


@svc.cron("0 3 * * *", timeout=600)
async def forget_guests() -> None:
    await svc.client.delete("guests/", prefix=True)
