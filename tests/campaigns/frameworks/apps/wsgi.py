"""A Flask service with a cron job and a leader."""

import os
import time

from flask import Flask

from recipes.sync import Fire, Leadership, Service
from tests.campaigns.frameworks.apps import DRAIN, TTL, record

# Simulate the slow import of a real application, which a reload has to cope with.
time.sleep(1)

svc = Service("web", ttl=TTL)
svc.register(port=int(os.environ["PORT"]), drain=DRAIN)
app = Flask(__name__)


@app.get("/")
def pid() -> str:
    return str(os.getpid())


@svc.cron(1, overlap="allow")
def every_second(fire: Fire) -> None:
    record("cron", fire.time.timestamp())


@svc.leader("leader")
def lead(leadership: Leadership) -> None:
    while not leadership.revoked:
        record("leading", leadership.fencing_token)
        leadership.revoked.wait(0.1)


def started_app() -> Flask:
    """Start the service while the worker loads the application, as a ``wsgi.py`` does."""
    svc.start()
    return app
