"""A relay of the previous release stores the rows in which the current code has recorded its declarations."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from recipes.sync import Topic
from recipes.testing import EmbeddedNode
from tests.compatibility.released.checkout import LATEST, checkout
from tests.recipes.outbox.shop import Shop

pytestmark = [pytest.mark.processes, pytest.mark.slow]

RELAY = """
import sys, time
from sqlalchemy import MetaData, create_engine
from recipes.integrations.sqlalchemy import Outbox
from recipes.sync import Service

endpoint, url = sys.argv[1:]
engine = create_engine(url)
svc = Service("worker", endpoints=endpoint)
Outbox(svc, engine, metadata=MetaData())

def rows():
    with engine.connect() as connection:
        return connection.exec_driver_sql("SELECT count(*) FROM recipes_outbox WHERE seq > 0").scalar()

with svc:
    while rows():
        assert not svc.health().problems, svc.health().problems
        time.sleep(0.05)
"""


def test_previous_relay_stores_rows_with_limits_and_due_times(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "60s")
    url = f"sqlite:///{tmp_path / 'shop.db'}"
    environment = {**os.environ, "PYTHONPATH": str(checkout(LATEST))}
    hour = timedelta(hours=1)
    due_at = datetime.now(UTC) + hour
    with EmbeddedNode() as node, closing(Shop(url, endpoints=node.endpoint)) as shop:
        shop.svc.topic("events", keep_messages=None, keep_bytes=10**9)
        task = shop.svc.task(name="mail", max_items=5)(lambda: None)
        shop.publish("a", key=7, headers={"by": "new"})
        with shop.begin() as session:
            ids = [shop.outbox.enqueue(session, timed) for timed in (task.options(delay=hour), task.options(at=due_at))]
        subprocess.run(
            [sys.executable, "-P", "-c", RELAY, node.endpoint, url], env=environment, timeout=120, check=True
        )
        (message,) = Topic(shop.svc.client, "events").messages()
        jobs = [task.status(job_id) for job_id in ids]

    assert (message.text, message.key, message.headers) == ("a", "7", {"by": "new"})
    assert all(abs(job.due_at - due_at) < timedelta(minutes=5) for job in jobs)
