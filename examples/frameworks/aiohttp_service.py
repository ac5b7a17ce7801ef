"""An aiohttp application that runs its service."""

import os
from collections.abc import AsyncIterator

from aiohttp import web

from recipes import Service

PORT = int(os.environ.get("PORT", 8002))

svc = Service("greeter")
svc.register(port=PORT)


async def run_service(app: web.Application) -> AsyncIterator[None]:
    async with svc:
        yield


async def greet(request: web.Request) -> web.Response:
    return web.Response(text=f"hello, {request.match_info['name']}")


app = web.Application()
app.cleanup_ctx.append(run_service)
app.router.add_get("/greet/{name}", greet)

if __name__ == "__main__":
    web.run_app(app, port=PORT)
