"""A blocking service with one task. Importing this module does not start it."""

import time
from concurrent.futures import ThreadPoolExecutor

from recipes.sync import Service
from tests.campaigns.frameworks.apps.slow_task import DRAIN_DELAY, POLL_SECONDS, PORT, is_released, record_run

svc = Service("shop", ttl=60, drain=120)
svc.register(address=f"127.0.0.1:{PORT}", drain=DRAIN_DELAY)


@svc.task(concurrency=2)
def work(number: int) -> None:
    record_run("began", number)
    while not is_released():
        time.sleep(POLL_SECONDS)
    # This step checks that thread pools still work while the server is shutting down.
    with ThreadPoolExecutor() as pool:
        pool.submit(record_run, "finished", number).result()
