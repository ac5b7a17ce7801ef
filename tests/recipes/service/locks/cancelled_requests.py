"""Serves locked views with uvicorn, and cancels a deposit while its thread is working.

It prints the balance after a second deposit. This is a program of its own, because Django's settings are global.
"""

from __future__ import annotations

import asyncio
import json
import re
import socket
import sys
import threading
from collections import defaultdict
from itertools import product
from pathlib import Path

import uvicorn
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import HttpResponse
from django.urls import path
from django.utils.decorators import async_only_middleware
from fastapi import Depends, FastAPI
from fastapi.responses import Response

from recipes import Lock, Service, sync
from tests.support.waiting import SECONDS_MAX, eventually

DOCS = Path(__file__).parents[4] / "docs"


class Account:
    def __init__(self) -> None:
        self.balance = 100
        self.reads = 0
        self.writes = 0
        self.first_may_write = threading.Event()


accounts: dict[str, Account] = defaultdict(Account)
timeouts: list[asyncio.Timeout] = []  # Each request has one, which expires only when the test reschedules it.
urlpatterns = []


def add_to_balance(name: str) -> None:
    account = accounts[name]
    balance = account.balance
    is_first = account.reads == 0
    account.reads += 1
    if is_first:
        assert account.first_may_write.wait(SECONDS_MAX)
    account.balance = balance + 10
    account.writes += 1


def asgi_timeout(app):
    async def middleware(scope, receive, send):
        try:
            async with asyncio.timeout(None) as timeout:
                timeouts.append(timeout)
                await app(scope, receive, send)
        except TimeoutError:
            await Response(status_code=504)(scope, receive, send)

    return middleware


@async_only_middleware
def django_timeout(get_response):
    """Django runs a view in a task of its own, which an ASGI middleware does not cancel."""

    async def middleware(request):
        try:
            async with asyncio.timeout(None) as timeout:
                timeouts.append(timeout)
                return await get_response(request)
        except TimeoutError:
            return HttpResponse(status=504)

    return middleware


def run_sample(page: str, **names: object) -> dict:
    blocks = re.findall(r"```py\n(.*?)```", (DOCS / page).read_text(encoding="utf-8"), re.DOTALL)
    (sample,) = (block for block in blocks if "add_to_balance" in block)
    names.update(__name__="sample", add_to_balance=add_to_balance)
    exec(sample, names)
    return names


def fastapi_app(svc: Service) -> FastAPI:
    app = FastAPI()
    name = "locks/accounts/{account}"

    async def view(account: str) -> None:
        await asyncio.to_thread(add_to_balance, account)

    async def locked(account: str):
        async with svc.lock(name, account=account):
            yield

    @app.post("/plain/{account}")
    def plain(account: str) -> None:
        with svc.lock(name, account=account):
            add_to_balance(account)

    @app.post("/dependency/{account}", dependencies=[Depends(locked)])
    def on_a_thread(account: str) -> None:
        add_to_balance(account)

    app.post("/async/{account}")(svc.locked(name)(view))
    app.post("/shielded/{account}")(svc.locked(name, shield=True)(view))
    return app


def django_app(svc: Service, blocking: sync.Service):
    async def view(request, account):
        await sync_to_async(add_to_balance)(account)
        return HttpResponse("ok")

    settings.configure(
        ROOT_URLCONF=__name__, SECRET_KEY="test", ALLOWED_HOSTS=["bank"], MIDDLEWARE=[f"{__name__}.django_timeout"]
    )
    guide = run_sample(
        "how-to/use-with-django.md", svc=blocking, sync_to_async=sync_to_async, HttpResponse=HttpResponse
    )
    urlpatterns.append(path("guide/<account>", guide["deposit_view"]))
    urlpatterns.append(path("shielded/<account>", svc.locked("locks/accounts/{account}", shield=True)(view)))
    urlpatterns.append(path("async/<account>", svc.locked("locks/accounts/{account}")(view)))
    return get_asgi_application()


async def deposit_twice(svc: Service, app, form: str, cause: str) -> int:
    name = str(len(accounts))
    account = accounts[name]
    listener = socket.create_server(("127.0.0.1", 0))
    server = uvicorn.Server(uvicorn.Config(app, lifespan="off", log_config=None))
    serving = asyncio.create_task(server.serve([listener]))

    async def request():
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        writer.write(f"POST /{form}/{name} HTTP/1.1\r\nHost: bank\r\n\r\n".encode())
        return reader, writer

    _, first = await request()
    await eventually(lambda: account.reads)
    if cause == "disconnect":
        first.close()
        await eventually(lambda: not server.server_state.connections)
    else:
        timeouts[-1].reschedule(0)
        await eventually(timeouts[-1].expired)
    response, second = await request()
    await eventually(Lock(svc.client, f"locks/accounts/{name}").waiters)
    account.first_may_write.set()
    assert b"200" in await response.readline()
    await eventually(lambda: account.writes == 2)
    first.close()
    second.close()
    server.should_exit = True
    await serving
    return account.balance


async def main(endpoint: str, namespace: str) -> None:
    svc, blocking = (kind("bank", endpoints=endpoint, namespace=namespace, ttl=60) for kind in (Service, sync.Service))
    apps = {
        "fastapi": asgi_timeout(fastapi_app(svc)),
        "django": django_app(svc, blocking),
    }
    forms = {"fastapi": ("plain", "async", "shielded", "dependency"), "django": ("guide", "async", "shielded")}
    results = defaultdict(dict)
    for framework in apps:
        for form, cause in product(forms[framework], ("disconnect", "timeout")):
            results[f"{framework} {form}"][cause] = await deposit_twice(svc, apps[framework], form, cause)
    print(json.dumps(results))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
