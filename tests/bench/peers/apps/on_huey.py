"""The application on Huey, with every commit synced."""

from huey import SqliteHuey
from tally import ADDRESS, work

huey = SqliteHuey(filename=ADDRESS, fsync=True, timeout=60)


@huey.task()
def job(number: int) -> None:
    work()


def enqueue() -> None:
    job(7)
