"""The current code uses the outbox and the inbox that 0.8.0 left, and shares them with the previous release."""

from __future__ import annotations

import json
import os
import re
import secrets
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import NullPool, create_engine

from recipes.sync import Client, Delivery, Job, Queue, Topic
from recipes.testing import EmbeddedNode
from tests.compatibility.released.checkout import LATEST, ROOT, V0_8, checkout
from tests.recipes.outbox.shop import Shop
from tests.support.databases import PostgreSQL
from tests.support.processes import NodeProcess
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
    environment = {**os.environ, "PYTHONPATH": str(checkout(V0_8))}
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


class Process:
    """Runs the methods of ``outbox_program.Application`` with one version of the library."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        self.pid = process.pid

    def call(self, method: str, *arguments: object) -> Any:
        print(json.dumps([method, *arguments]), file=self._process.stdin, flush=True)
        result = self._process.stdout.readline()
        assert result, f"{method} has failed: see the standard error"
        return json.loads(result)


@contextmanager
def running(code: Path) -> Iterator[Process]:
    command = [sys.executable, "-P", str(Path(__file__).with_name("outbox_program.py"))]
    environment = {**os.environ, "PYTHONPATH": str(code), "KVCTL_COMMAND_TIMEOUT": "60s"}
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
        try:
            process = Process(child)
            assert Path(process.call("library")).is_relative_to(code)
            yield process
        finally:
            child.kill()


class Deployment:
    """Both versions on one store and one database. 0.8.0 has created the tables."""

    def __init__(self, processes: dict[str, Process], kv: Client, url: str) -> None:
        self.processes = processes
        self.kv = kv
        self._engine = create_engine(url, poolclass=NullPool)

    def count(self, table: str) -> int:
        waiting = " WHERE seq > 0" if table == "recipes_outbox" else ""
        with self._engine.connect() as connection:
            return connection.exec_driver_sql(f"SELECT count(*) FROM {table}{waiting}").scalar_one()

    def reorder_id_rows(self) -> None:
        """0.8.0 reads whichever row of the id table comes first, and PostgreSQL moves an updated row to the end."""
        with self._engine.begin() as connection:
            connection.exec_driver_sql("UPDATE recipes_outbox_id SET id = id WHERE slot = 1")

    def drained(self) -> list[str]:
        """Wait until the outbox is empty, and return the topic's messages."""
        until(lambda: self.count("recipes_outbox") == 0, "rows are left")
        return [message.text for message in Topic(self.kv, "events").messages()]

    def wait_for_candidates(self, *processes: Process) -> None:
        """Wait until there is one election, with these candidates. The first is the leader."""

        def candidates() -> list[tuple[str, int]]:
            keys = [item for item in self.kv.scan("outboxes/") if "/relay/" in item.key]
            keys.sort(key=lambda item: item.create_revision)
            return [(item.key.rpartition("/")[0], int(re.findall(r"\d+", item.text)[-1])) for item in keys]

        until(lambda: [pid for _, pid in candidates()] == [one.pid for one in processes], lambda: str(candidates()))
        assert len({election for election, _ in candidates()}) == 1


@pytest.fixture(scope="module")
def store() -> Iterator[NodeProcess]:
    """A relay does not record a store of ``recipes.testing`` in the id table, so this is an ordinary server."""
    with NodeProcess() as node:
        yield node


@pytest.fixture(scope="module")
def postgresql() -> Iterator[PostgreSQL]:
    with PostgreSQL() as server:
        yield server


@pytest.fixture(scope="module")
def processes() -> Iterator[dict[str, Process]]:
    with running(checkout(LATEST)) as old, running(ROOT) as new:
        yield {"old": old, "new": new}


@pytest.fixture
def deployment(
    request: pytest.FixtureRequest, processes: dict[str, Process], store: NodeProcess, tmp_path: Path
) -> Iterator[Deployment]:
    url = f"sqlite:///{tmp_path / 'shop.db'}?timeout=60"
    if getattr(request, "param", "sqlite") == "postgresql":
        url = request.getfixturevalue("postgresql").create_database()
    namespace = f"{secrets.token_hex(8)}/"
    for process in processes.values():
        process.call("open", store.endpoint, namespace, url)
    with Client(store.endpoint, namespace=namespace, timeout=60) as kv:
        yield Deployment(processes, kv, url)
    for process in processes.values():
        process.call("stop_relay")


in_both_directions = pytest.mark.parametrize("versions", [("old", "new"), ("new", "old")], ids="-".join)


@in_both_directions
@pytest.mark.release
def test_relay_moves_the_rows_of_the_other_version(deployment: Deployment, versions: tuple[str, str]) -> None:
    writer, relay = map(deployment.processes.get, versions)
    ids = [writer.call("publish", text) for text in "ab"]
    writer.call("enqueue", "later", 3600)
    writer.call("enqueue", "soon", 0.01)
    relay.call("start_relay")

    assert deployment.drained() == ["a", "b"]
    messages = Topic(deployment.kv, "events").messages()
    assert [(one.publish_id, one.key, one.headers) for one in messages] == [(id_, "7", {"by": "shop"}) for id_ in ids]
    queue = Queue(deployment.kv, "ship")
    with queue.consumer() as consumer:
        job = consumer.claim(timeout=60)
        assert (job.id, json.loads(job.value)) == ("soon", {"item": "parcel"})
        assert queue.stats().delayed == 1


@in_both_directions
@pytest.mark.parametrize("deployment", ["sqlite", "postgresql"], indirect=True)
@pytest.mark.release
def test_both_versions_share_one_election_and_hand_over(deployment: Deployment, versions: tuple[str, str]) -> None:
    leader, standby = map(deployment.processes.get, versions)
    sent: list[str] = []

    def check_relaying() -> None:
        deployment.reorder_id_rows()
        for writer in deployment.processes.values():
            sent.append(str(len(sent)))
            writer.call("publish", sent[-1])
        assert deployment.drained() == sent

    leader.call("start_relay")
    deployment.wait_for_candidates(leader)
    check_relaying()
    for _ in range(2):
        standby.call("start_relay")
        deployment.wait_for_candidates(leader, standby)
        check_relaying()
        leader.call("stop_relay")
        deployment.wait_for_candidates(standby)
        check_relaying()
        leader, standby = standby, leader
    assert deployment.count("recipes_outbox_id") > 1, "the current relay has not recorded its store"


def test_previous_relay_never_sends_a_kept_row(deployment: Deployment) -> None:
    old, new = deployment.processes["old"], deployment.processes["new"]
    new.call("start_relay")
    new.call("publish", "kept")
    assert deployment.drained() == ["kept"]
    new.call("stop_relay")
    Topic(deployment.kv, "events").trim(keep=0)
    old.call("start_relay")
    old.call("publish", "next")
    assert deployment.drained() == ["next"]


@in_both_directions
@pytest.mark.release
def test_claim_stops_a_redelivery_to_the_other_version(deployment: Deployment, versions: tuple[str, str]) -> None:
    first, second = map(deployment.processes.get, versions)
    first.call("publish", "a")
    first.call("enqueue", "parcel-7", 0)
    first.call("start_relay")

    assert first.call("claim") == [True, True]
    assert second.call("claim") == [False, False]
