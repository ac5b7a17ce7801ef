"""The application on Celery."""

from celery import Celery
from tally import ADDRESS, work

app = Celery("bench", broker=f"redis://{ADDRESS}")


@app.task
def job(number: int) -> None:
    work()


def enqueue() -> None:
    job.delay(7)
