"""A Tornado service with one task, and a request that takes as long as its caller asks: ``... PROCESSES``."""

import asyncio
import sys

from tornado.web import Application, RequestHandler

from recipes import Service
from recipes.integrations.tornado import serve
from tests.campaigns.frameworks.apps import record
from tests.campaigns.frameworks.apps.slow_task import DRAIN_DELAY, POLL_SECONDS, PORT, VERSION, is_released, record_run

svc = Service("shop", ttl=60, drain=120)
svc.register(address=f"127.0.0.1:{PORT}", drain=DRAIN_DELAY)


class Version(RequestHandler):
    def get(self) -> None:
        self.write(VERSION)

    async def post(self) -> None:
        record("request", self.get_argument("id"))
        await asyncio.sleep(float(self.get_argument("seconds")))
        self.write(VERSION)


@svc.task(concurrency=2)
async def work(number: int) -> None:
    record_run("began", number)
    while not is_released():  # noqa: ASYNC110, another process creates the file
        await asyncio.sleep(POLL_SECONDS)
    # This step checks that thread pools still work while the server is shutting down.
    await asyncio.to_thread(record_run, "finished", number)


if __name__ == "__main__":
    serve(svc, Application([("/", Version)]), address="127.0.0.1", processes=int(sys.argv[1]))
