"""A Litestar application that runs its service."""

import os

from litestar import Litestar, get

from recipes import Service

svc = Service("greeter")
svc.register(port=int(os.environ.get("PORT", 8003)))


@get("/greet/{name:str}")
async def greet(name: str) -> str:
    return f"hello, {name}"


app = Litestar([greet], lifespan=[svc.lifespan])
