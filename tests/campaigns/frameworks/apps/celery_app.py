"""Beat entries whose messages name the scheduled time they were sent for."""

from datetime import datetime
from typing import Any

from celery import Celery
from celery.beat import BeatLazyFunc
from celery.schedules import BaseSchedule, crontab
from celery.signals import after_task_publish, beat_init

from tests.campaigns.frameworks.apps import record

INTERVAL = 2


class Aligned(BaseSchedule):
    """Like a crontab, but due at each multiple of a number of seconds."""

    def __init__(self, seconds: int) -> None:
        super().__init__()
        self.seconds = seconds

    def is_due(self, last_run_at: datetime) -> tuple[bool, float]:
        now = self.now().timestamp()
        self.time = now - now % self.seconds
        return self.time > last_run_at.timestamp(), self.time + self.seconds - now


class EveryMinute(crontab):
    """Celery's crontab, which also notes the current minute."""

    def is_due(self, last_run_at: datetime) -> tuple[bool, float]:
        self.time = self.now().timestamp() // 60 * 60
        return super().is_due(last_run_at)


app = Celery("campaign", broker="memory://")
app.conf.timezone = "Asia/Kolkata"
app.conf.beat_scheduler = "recipes.integrations.celery:Scheduler"
app.conf.beat_schedule = {
    name: {"task": name, "schedule": schedule, "args": [BeatLazyFunc(getattr, schedule, "time")]}
    for name, schedule in {"second": Aligned(1), "third second": Aligned(3), "minute": EveryMinute()}.items()
} | {"interval": {"task": "interval", "schedule": INTERVAL, "args": [None]}}


@beat_init.connect
def started(**_: object) -> None:
    record("started")


@after_task_publish.connect
def sent(sender: str, body: Any, **_: object) -> None:
    record("sent", [sender, *body[0]])
