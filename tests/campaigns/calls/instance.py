"""An instance of the called service: ``python -m tests.campaigns.calls.instance http|grpc ENDPOINT PORT JOURNAL``.

It appends the id of each call to the journal before it responds.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

WORK_SECONDS = 0.05
DRAIN_SECONDS = 2.0
TTL = 5


def serve_http(endpoint: str, port: int, journal: int) -> None:
    import uvicorn

    from recipes import Service

    svc = Service("http", endpoints=endpoint, ttl=TTL)
    svc.register(port=port, drain=DRAIN_SECONDS)

    async def app(scope: dict[str, Any], receive: Any, send: Any) -> None:
        if scope["type"] == "lifespan":
            await receive()
            async with svc.lifespan():
                await send({"type": "lifespan.startup.complete"})
                await receive()
            await send({"type": "lifespan.shutdown.complete"})
            return
        call = scope["path"][1:].encode()
        os.write(journal, call + b"\n")
        await asyncio.sleep(WORK_SECONDS / 2)
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % len(call))]})
        # If the process is killed during this sleep, the caller receives a truncated response.
        await asyncio.sleep(WORK_SECONDS / 2)
        await send({"type": "http.response.body", "body": call})

    uvicorn.run(app, host="127.0.0.1", port=port, log_level="warning", lifespan="on")


def serve_grpc(endpoint: str, port: int, journal: int) -> None:
    import grpc

    from recipes.sync import Service

    def handle(call: bytes, _: object) -> bytes:
        os.write(journal, call + b"\n")
        time.sleep(WORK_SECONDS)
        return call

    methods = dict.fromkeys(("GET", "POST"), grpc.unary_unary_rpc_method_handler(handle))
    server = grpc.server(ThreadPoolExecutor(50), [grpc.method_handlers_generic_handler("calls", methods)])
    server.add_insecure_port(f"127.0.0.1:{port}")
    svc = Service("grpc", endpoints=endpoint, ttl=TTL)
    svc.register(port=port, drain=DRAIN_SECONDS)
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    server.start()
    with svc:
        stopping.wait()
        server.stop(grace=30).wait()


if __name__ == "__main__":
    serve = serve_http if sys.argv[1] == "http" else serve_grpc
    serve(sys.argv[2], int(sys.argv[3]), os.open(sys.argv[4], os.O_WRONLY | os.O_APPEND | os.O_CREAT))
