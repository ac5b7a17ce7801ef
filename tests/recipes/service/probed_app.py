"""The program of ``test_probes_in_processes.py``: one service, started in the way that ``$KIND`` names.

It registers ``$PORT``, and serves its probes at ``$PROBES``. While the file ``block`` exists in its working directory,
one of its processes blocks its event loop.
"""

import asyncio
import os
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from prometheus_client import Counter, Gauge, make_asgi_app, make_wsgi_app

import recipes
import recipes.sync
from recipes.client import retry
from recipes.service import child_probes
from recipes.service.monitoring import loop_watchdog

KIND = os.environ["KIND"]
PORT = int(os.environ["PORT"])
PROBES = os.environ["PROBES"]

loop_watchdog.BLOCKED_SECONDS = 1.0
loop_watchdog.POLL_SECONDS = 0.1
# A busy machine must not make a child look frozen.
child_probes.VERDICT_SECONDS = child_probes.METRICS_SECONDS = 0.5 if Path("impatient").exists() else 60
retry.backoff_seconds = lambda *_, **__: 0.2


@dataclass
class Settings:
    price: int = 1


svc = (recipes.sync if KIND in ("blocking", "gunicorn") else recipes).Service("shop", ttl=2)
# Under uvicorn, the registration waits for the readiness endpoint, which in turn reports on the registration.
check = "/health/ready" if KIND == "uvicorn" else "tcp"
svc.register(address=f"127.0.0.1:{PORT}", check=check, drain=float(os.environ["DRAIN"]))
if KIND not in ("uvicorn", "gunicorn") and not Path("no-settings").exists():
    svc.config("config/shop", Settings, default=Settings())
orders = Counter("shop_orders", "Orders.")
Gauge("shop_stock", "Stock.").set_function(lambda: 1 / (not Path("broken").exists()))
Gauge("shop_ready", "Whether this process is ready.").set_function(lambda: svc.health().ready)


@svc.task(timeout=60)
def order() -> None:
    orders.inc()


@svc.leader("planner")
def plan(leadership: recipes.sync.Leadership) -> None:
    leadership.revoked.wait()


def block() -> None:
    # Only one process succeeds in creating the directory.
    with suppress(FileExistsError):
        Path("blocked").mkdir()
        while Path("block").exists():
            time.sleep(0.02)


def await_block() -> None:
    while not Path("block").exists():
        time.sleep(0.02)
    svc._runtime.loop.call_soon_threadsafe(block)


@svc.resource
def blocker():
    threading.Thread(target=await_block, daemon=True).start()
    yield


if KIND == "uvicorn":
    from fastapi import FastAPI, Response

    app = FastAPI(lifespan=svc.lifespan)
    app.mount("/metrics", make_asgi_app(svc.metrics()))

    @app.get("/health/{probe}")
    async def health(probe: Literal["live", "ready"]) -> Response:
        return Response(status_code=200 if getattr(svc.health(), probe) else 503)

    @app.get("/pid")
    async def pid() -> int:
        return os.getpid()

elif KIND == "gunicorn":
    from flask import Flask

    app = Flask("shop")
    metrics = make_wsgi_app(svc.metrics())
    app.add_url_rule("/metrics", "metrics", lambda: metrics)
    app.add_url_rule("/pid", "pid", lambda: str(os.getpid()))

    @app.get("/health/<any(live, ready):probe>")
    def health(probe):
        return "", 200 if getattr(svc.health(), probe) else 503

    svc.start()
elif KIND == "tornado":
    from tornado.web import Application, RequestHandler

    from recipes.integrations.tornado import serve

    class Pid(RequestHandler):
        def get(self) -> None:
            self.write(str(os.getpid()))

    processes = int(os.environ["PROCESSES"])
    serve(svc, Application([("/pid", Pid)]), address="127.0.0.1", processes=processes, probes=PROBES)
elif KIND == "blocking":
    svc.serve(register=True, probes=PROBES)
elif __name__ == "__main__":
    asyncio.run(svc.serve(register=True, probes=PROBES))
