"""The current code relays the outbox rows that 0.8.0 left in a database, and honours its inbox claims."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from recipes.sync import Delivery, Job, Topic
from recipes.testing import EmbeddedNode
from tests.recipes.outbox.shop import Shop
from tests.released.checkout import EIGHTH, checkout
from tests.support.waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.slow]

NAMESPACE = "tenant/"

PROGRAM = f"""
import json, sys
from sqlalchemy import MetaData, create_engine
from recipes.integrations.sqlalchemy import Inbox, Outbox
from recipes.sync import Queue, Service, Topic

endpoint, url = sys.argv[1:]
engine, metadata = create_engine(url), MetaData()
svc = Service("shop", endpoints=endpoint, namespace={NAMESPACE!r})
outbox, inbox = Outbox(svc, engine, metadata=metadata), Inbox(svc, engine, metadata=metadata)
metadata.create_all(engine)

@svc.task(name="ship")
def ship(item: str): ...

# A message and a job take effect in the database, but are not acknowledged, so both are delivered again.
svc.publish("events", "applied", key=7)
ship.options(id="applied-7").enqueue("applied")
with Topic(svc.client, "events").consume("shop", shards=1) as member, Queue(svc.client, "ship").consumer() as consumer:
    for item in (member.next(60), consumer.claim(timeout=60)):
        with engine.begin() as connection:
            assert inbox.claim(connection, item)

# The service never starts, so no relay runs and these rows wait.
with engine.begin() as connection:
    ids = {{text: outbox.publish(connection, "events", text, key=7, headers={{"by": "old"}}) for text in "ab"}}
    outbox.enqueue(connection, ship.options(id="parcel-7", delay=0.01), "parcel")
print(json.dumps(ids))
"""


def test_rows_and_claims_of_0_8_0_take_effect_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "60s")
    url = f"sqlite:///{tmp_path / 'shop.db'}"
    environment = {**os.environ, "PYTHONPATH": str(checkout(EIGHTH))}
    messages = []
    jobs = {}
    with EmbeddedNode() as node:
        command = [sys.executable, "-P", "-c", PROGRAM, node.endpoint, url]
        ids = json.loads(subprocess.check_output(command, env=environment, timeout=120))
        shop = Shop(url, creates_tables=False, endpoints=node.endpoint, namespace=NAMESPACE)

        @shop.svc.subscribe("events")
        def record(text: str, delivery: Delivery) -> None:
            with shop.begin() as session:
                is_new = shop.inbox.claim(session, delivery)
            messages.append((text, is_new))

        @shop.svc.task(name="ship")
        def ship(item: str, job: Job) -> None:
            with shop.begin() as session:
                is_new = shop.inbox.claim(session, job)
            jobs[item] = (job.id, is_new)

        try:
            assert shop.rows() == 3
            shop.publish("c", key=7)
            shop.start_relay()
            assert shop.drained() == ["applied", "a", "b", "c"]
            until(lambda: (len(messages), len(jobs)) == (4, 2), lambda: f"{messages}, {jobs}")
            relayed = Topic(shop.svc.client, "events").messages()[1:3]
        finally:
            shop.close()

    assert messages == [("applied", False), ("a", True), ("b", True), ("c", True)]
    assert [(message.publish_id, message.key, message.headers) for message in relayed] == [
        (ids[text], "7", {"by": "old"}) for text in "ab"
    ]
    assert jobs == {"applied": ("applied-7", False), "parcel": ("parcel-7", True)}
