"""The application on Dramatiq."""

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from tally import ADDRESS, work

dramatiq.set_broker(RedisBroker(url=f"redis://{ADDRESS}"))


@dramatiq.actor
def job(number: int) -> None:
    work()


def enqueue() -> None:
    job.send(7)
