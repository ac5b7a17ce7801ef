"""Old and current services share tasks, cron jobs, a subscription and a leader during a rolling deploy."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

from recipes.sync import Client
from tests.compatibility.released.checkout import KVCTL, LATEST, ROOT, V0_4, V0_7, checkout
from tests.support.etcd import GenuineEtcd, newest
from tests.support.processes import NodeProcess
from tests.support.suites import in_release
from tests.support.waiting import SECONDS_MAX, until

pytestmark = [pytest.mark.processes, pytest.mark.slow]

PROGRAM = """
import asyncio, logging, secrets, sys, time
import recipes
from recipes import Put, sync

name, style, interval = sys.argv[1:]
logging.basicConfig(format="%(levelname)s %(message)s")
# No lease expires during the test, so whatever changes hands was released.
svc = (recipes if style == "async" else sync).Service("shop", ttl=600)
call = svc.from_thread if style == "async" else lambda result: result
journal = sync.Client.from_env()

def note(kind, subject, *guards):
    journal.txn(guards, [Put(f"journal/{secrets.token_hex(8)}", f"{kind} {name} {subject}")])

@svc.task
def ship(item: str):
    time.sleep(0.1)  # slower than the leader sends, so that there is work for a second process
    note("task", item)

@svc.subscribe("news")
def read(item: str):
    note("message", item)

@svc.cron(1)
def tick(fire: recipes.Fire):
    note("tick", fire.time.isoformat())

@svc.cron(int(interval))
def moved(fire: recipes.Fire):
    note("moved", fire.time.isoformat())

Leadership = recipes.Leadership if style == "async" else sync.Leadership

@svc.leader("boss")
def lead(leadership: Leadership):
    while not leadership.revoked.is_set() and journal.get("journal.closed") is None:
        note("leader", leadership.fencing_token, leadership.guard())
        item = secrets.token_hex(8)
        call(ship.enqueue(item))
        call(svc.publish("news", item, key=item))
        note("sent", item)
        time.sleep(0.04)
    note("silent", "-")

asyncio.run(svc.serve()) if style == "async" else svc.serve()
"""

GRANTS = (
    ("service", "shop"),
    ("queue", "shop.ship"),
    ("topic", "news"),
    ("cron", "shop.tick"),
    ("cron", "shop.moved"),
    ("election", "leaders/shop/boss"),
)

NEW_KEY_WARNINGS = ("is not listed as a worker", "schedule change cannot be stored")


class Note(NamedTuple):
    kind: str
    process: str
    subject: str


class Deploy:
    """The processes of both releases, and the journal that they write."""

    def __init__(self, kv: Client, old: Path, directory: Path, environ: dict[str, str], stack: ExitStack) -> None:
        self._kv = kv
        self._old = old
        self._directory = directory
        self._environ = environ
        self._stack = stack
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str) -> None:
        release, style = name.split("-")
        packages, interval = (self._old, 1) if release == "old" else (ROOT, 2)
        command = [sys.executable, "-P", "-c", PROGRAM, name, style, str(interval)]
        with (self._directory / name).open("wb") as log:
            process = subprocess.Popen(command, env={**self._environ, "PYTHONPATH": str(packages)}, stderr=log)
        self._running[name] = self._stack.enter_context(process)
        self._stack.callback(process.kill)

    def stop(self, name: str) -> None:
        process = self._running.pop(name)
        process.terminate()
        assert process.wait(SECONDS_MAX) == 0, self.log(name)

    def log(self, name: str) -> str:
        return (self._directory / name).read_text()

    def notes(self) -> list[Note]:
        return [Note(*item.text.split()) for item in self._kv.range("journal/", prefix=True, sort_by="create")]

    def subjects(self, kind: str) -> list[str]:
        return [note.subject for note in self.notes() if note.kind == kind]

    def wait_until_all_work(self, *, leader: str) -> None:
        """Wait for a call and a message in each process, a run of each cron job, and a write of the leader."""
        earlier = len(self.notes())

        def missing() -> set[object]:
            notes = self.notes()[earlier:]
            wanted = {(kind, name) for kind in ("task", "message") for name in self._running}
            wanted |= {("leader", leader), "tick", "moved"}
            return wanted - {(note.kind, note.process) for note in notes} - {note.kind for note in notes}

        until(lambda: not missing(), lambda: f"missing: {missing()}\n" + "\n".join(map(self.log, self._running)))
        until(lambda: len(self._kv.range("leaders/shop/boss/", prefix=True)) == len(self._running))


def grant_roles_of(release: str, kv: Client, environ: dict[str, str]) -> None:
    for name in ("root", "shop"):
        kv.auth.add_user(name, "secret")
        kv.auth.add_role(name)
        kv.auth.grant_role(name, name)
    released = {**environ, "PYTHONPATH": str(checkout(release))}
    for recipe, name in GRANTS:
        subprocess.run([*KVCTL, "role", "grant-recipe", "shop", recipe, name], env=released, check=True)
    kv.auth.grant_permission("shop", "readwrite", "journal", prefix=True)
    kv.auth.enable()


@pytest.fixture
def endpoint(request: pytest.FixtureRequest) -> Iterator[str]:
    flags = ["--unsafe-no-fsync", "--bcrypt-cost=4"]
    server = GenuineEtcd(release=newest(), args=flags) if request.param == "etcd" else NodeProcess(args=flags)
    with server:
        yield server.endpoint


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("roles_of", "endpoint"),
    [(LATEST, "kvserver"), in_release(None, "etcd"), *(in_release(one, "kvserver") for one in (V0_4, V0_7))],
    indirect=["endpoint"],
)
def test_rolling_deploy_loses_no_work_and_repeats_no_cron_run(
    roles_of: str | None, endpoint: str, tmp_path: Path
) -> None:
    environ = {**os.environ, "ETCDCTL_ENDPOINTS": endpoint, "ETCDCTL_COMMAND_TIMEOUT": "60s"}
    login = {}
    if roles_of is not None:
        with Client(endpoint, timeout=SECONDS_MAX) as admin:
            grant_roles_of(roles_of, admin, environ)
        environ["ETCDCTL_USER"] = "shop:secret"
        login = {"user": "root", "password": "secret"}
    with Client(endpoint, timeout=SECONDS_MAX, **login) as kv, ExitStack() as stack:
        deploy = Deploy(kv, checkout(LATEST), tmp_path, environ, stack)
        deploy.start("old-async")
        deploy.wait_until_all_work(leader="old-async")
        deploy.start("new-blocking")
        deploy.wait_until_all_work(leader="old-async")
        # Simulate an instance of the old release that restarts during the deploy.
        deploy.start("old-blocking")
        deploy.stop("old-async")
        deploy.wait_until_all_work(leader="new-blocking")
        deploy.start("new-async")
        deploy.stop("old-blocking")
        deploy.wait_until_all_work(leader="new-blocking")
        deploy.stop("new-blocking")
        deploy.wait_until_all_work(leader="new-async")

        kv.put("journal.closed", "")
        until(lambda: Note("silent", "new-async", "-") in deploy.notes())
        sent = set(deploy.subjects("sent"))
        until(lambda: sent <= set(deploy.subjects("task")), "a call was lost")
        until(lambda: sent <= set(deploy.subjects("message")), "a message was lost")
        deploy.stop("new-async")

        for job in ("tick", "moved"):
            assert set(Counter(deploy.subjects(job)).values()) == {1}
        tokens = [int(token) for token in deploy.subjects("leader")]
        assert tokens == sorted(tokens)
        assert kv.leases() == ()

    for name in ("new-blocking", "new-async"):
        log = deploy.log(name)
        assert "Traceback" not in log
        warnings = [log.count(text) for text in NEW_KEY_WARNINGS]
        assert max(warnings) == (1 if roles_of == V0_4 else 0), log
        unexpected = [line for line in log.splitlines() if not any(text in line for text in NEW_KEY_WARNINGS)]
        assert "denied" not in "\n".join(unexpected)
