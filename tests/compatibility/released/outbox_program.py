"""An application with an outbox and an inbox, for 0.8.0 and for the current code.

Each line of its input is a JSON list: a method of ``Application``, and its arguments. It prints each result as JSON.
"""

from __future__ import annotations

import json
import sys

from sqlalchemy import MetaData, create_engine

import recipes
from recipes.integrations.sqlalchemy import Inbox, Outbox
from recipes.sync import Queue, Service, Topic


def ship(item: str) -> None: ...


class Application:
    """Its writer's service never starts, and its relay's service has none of the writer's declarations."""

    def library(self) -> str:
        return recipes.__file__

    def open(self, endpoint: str, namespace: str, url: str) -> None:
        self._options = {"endpoints": endpoint, "namespace": namespace, "ttl": 60}
        self._engine = create_engine(url)
        self._svc = Service("shop", **self._options)
        self._svc.topic("events", keep_messages=1000, keep_bytes=10**9, keep_seconds=3600)
        self._ship = self._svc.task(name="ship")(ship)
        metadata = MetaData()
        self._outbox = Outbox(self._svc, self._engine, metadata=metadata)
        self._inbox = Inbox(self._svc, self._engine, metadata=metadata)
        self._relay: Service | None = None
        metadata.create_all(self._engine)

    def publish(self, text: str) -> str:
        with self._engine.begin() as connection:
            return self._outbox.publish(connection, "events", text, key=7, headers={"by": "shop"})

    def enqueue(self, job_id: str, delay: float) -> None:
        with self._engine.begin() as connection:
            self._outbox.enqueue(connection, self._ship.options(id=job_id, delay=delay), "parcel")

    def start_relay(self) -> None:
        self._relay = Service("relay", **self._options)
        Outbox(self._relay, self._engine, metadata=MetaData())
        self._relay.start()

    def stop_relay(self) -> None:
        if self._relay is not None:
            self._relay.stop()
            self._relay = None

    def claim(self) -> list[bool]:
        """Claim the next message and the next job. Neither is acknowledged, so both are delivered again."""
        topic = Topic(self._svc.client, "events")
        with topic.consume("shop", shards=1) as member, Queue(self._svc.client, "ship").consumer() as consumer:
            items = [member.next(60), consumer.claim(timeout=60)]
            with self._engine.begin() as connection:
                return [self._inbox.claim(connection, item) for item in items]


if __name__ == "__main__":
    application = Application()
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        print(json.dumps(getattr(application, method)(*arguments)), flush=True)
