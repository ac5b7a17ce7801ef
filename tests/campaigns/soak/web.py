"""The web service of the soak: blocking code, prefork, as ``gunicorn --preload`` runs a Flask program.

    python -m tests.campaigns.soak.web

Everything is opened before the fork, and used by three workers. Each registers itself, and takes orders:
``POST /<name>`` puts one into the queue, and answers with what the worker knows (:class:`Reply`). SIGTERM ends the
service. The environment names the cluster and the user.
"""

from __future__ import annotations

import json
import logging
import os
import signal
import sys
import threading
import time
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import TypedDict

from recipes import OutcomeUnknownError
from recipes.sync import Client, HotConfig, IdSequence, Queue, Registry
from tests.campaigns.soak.fleet import NAMESPACE, TTL, done
from tests.campaigns.soak.record import Task

WORKERS = 3
CONFIG = "config/shop"


@dataclass(frozen=True)
class Settings:
    """The shop's configuration."""

    edition: int = 0


class Reply(TypedDict):
    """What a worker answers.

    Attributes:
        at: When it looked, on the machine's steady clock.
        edition: The configuration that it has.
        stale: For how long the configuration has been out of touch, as the library says.
    """

    at: float
    edition: int
    stale: float


class Shop:
    """What the workers inherit."""

    def __init__(self) -> None:
        self.kv = Client.from_env(namespace=NAMESPACE)
        self.config = HotConfig(self.kv, CONFIG, model=Settings, default=Settings())
        self.numbers = IdSequence(self.kv, "ids/orders", block=10)
        self.orders = Queue(self.kv, "orders")

    def open(self) -> None:
        """Begin to use everything: what is inherited is in use."""
        self.config.open()
        self.numbers.next()

    def order(self, name: str) -> Reply:
        """Put an order into the queue, once."""
        number = self.numbers.next()
        self.kv.txn(then=[done(Task("number", str(number)), f"web-{os.getpid()}")])
        unknown: str | None = None
        while True:
            try:
                self.orders.put(name, id=unknown)
                break
            except OutcomeUnknownError as error:
                unknown = error.id
        at = time.monotonic()
        edition = self.config.current.edition
        return {"at": at, "edition": edition, "stale": self.config.stale_seconds}


def serve(shop: Shop) -> None:
    """Be a worker, until SIGTERM."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            try:
                status, body = 200, json.dumps(shop.order(self.path[1:])).encode()
            except Exception as error:
                status, body = 503, repr(error).encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *args: object) -> None:
            """Say nothing of each request."""

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
    address = f"127.0.0.1:{server.server_port}"
    metadata = {"pid": str(os.getpid())}
    with Registry(shop.kv).register("shop", address, ttl=TTL, metadata=metadata, wait=False, drain=0.5):
        server.serve_forever()
    server.server_close()


def main() -> int:
    """Fork the workers, and wait for their end; one that ends by itself ends the service."""
    shop = Shop()
    shop.open()
    workers = []
    for _ in range(WORKERS):
        pid = os.fork()
        if pid == 0:
            code = 1
            try:
                serve(shop)
                code = 0
            except BaseException:
                logging.exception("a worker failed")
            finally:
                os._exit(code)
        workers.append(pid)
    stopping = False

    def stop(*_: object) -> None:
        nonlocal stopping
        if not stopping:
            stopping = True
            for pid in workers:
                os.kill(pid, signal.SIGTERM)

    signal.signal(signal.SIGTERM, stop)
    code = 0
    for _ in range(WORKERS):
        pid, status = os.wait()
        workers.remove(pid)
        if status or not stopping:
            logging.error("worker %d ended with status %d", pid, status)
            code = 1
            stop()
    shop.config.close()
    shop.kv.close()
    return code


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(process)d %(levelname)s %(name)s %(message)s", level=logging.INFO)
    sys.exit(main())
