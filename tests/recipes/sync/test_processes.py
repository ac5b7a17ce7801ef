"""Scripts with Ctrl-C, and servers that fork."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from subprocess import PIPE

import pytest

from recipes.sync import Client, Lock, Queue, Topic
from tests.support.platforms import needs_fork, needs_signals

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.one_server_suffices]

INTERRUPTED = {
    "waiting": "Lock(kv, 'jobs', ttl=600).acquire()",
    "holding": "held = Lock(kv, 'mine', ttl=600).acquire(); say(); idle()",
    "in the body": "with Lock(kv, 'mine', ttl=600): say(); idle()",
}

SCRIPT = """
import signal, sys, time
from recipes.sync import Client, Lock

signal.signal(signal.SIGINT, signal.default_int_handler)  # shells have their background jobs ignore it

def say():
    print("ready", flush=True)

def idle():
    while True:  # a signal that comes just before a sleep does not end it
        time.sleep(0.1)

kv = Client(sys.argv[1], namespace=sys.argv[2], timeout=30)
kv.put("started", "")
if "waiting" in sys.argv:
    say()
{action}
"""


@pytest.mark.parametrize("where", INTERRUPTED)
@needs_signals
def test_ctrl_c_on_a_blocking_script_leaves_only_an_unreleased_lock(client: Client, endpoint: str, where: str) -> None:
    before = set(client.leases())
    arguments = [SCRIPT.format(action=INTERRUPTED[where]), endpoint, client.namespace.decode(), where]
    with (
        Lock(client, "jobs", ttl=600) as held,
        subprocess.Popen([sys.executable, "-c", *arguments], stdout=PIPE, stderr=PIPE, text=True) as process,
    ):
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
            deadline = time.monotonic() + 60
            while where == "waiting" and not Lock(client, "jobs").waiters():
                assert time.monotonic() < deadline
                time.sleep(0.01)
            process.send_signal(signal.SIGINT)
            _, errors = process.communicate(timeout=60)
        finally:
            process.kill()
        assert process.returncode == -signal.SIGINT, errors
        assert errors.rstrip().endswith("KeyboardInterrupt"), errors
        # The exit leaves a held lock to expire, because another thread might still rely on it.
        if where == "holding":
            client.revoke_lease(Lock(client, "mine").holder().lease_id)
        assert [item.key for item in client.range("", prefix=True)] == [held.key, "started"]
        assert set(client.leases()) - before == {held.session.lease_id}


WORKER = """
import signal, sys, threading, time
from recipes.sync import Client, Queue

signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGTERM, lambda *_: queue.stop())
kv = Client(sys.argv[1], namespace=sys.argv[2], timeout=30)
both = threading.Barrier(2)

def send(job):
    if both.wait(30) == 0:
        print("under way", flush=True)
    while kv.get("go") is None:
        time.sleep(0.02)
    kv.put("sent/" + job.text, "")

queue = Queue(kv, "mail")
queue.run(send, concurrency=2)
"""


@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGTERM])
@needs_signals
def test_queue_worker_finishes_running_jobs_on_sigterm_or_sigint_and_claims_no_more(
    client: Client, endpoint: str, stop: signal.Signals
) -> None:
    queue = Queue(client, "mail")
    queue.put_many(["a", "b", "c"])
    arguments = [WORKER, endpoint, client.namespace.decode()]
    with subprocess.Popen([sys.executable, "-c", *arguments], stdout=PIPE, stderr=PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "under way\n"
            process.send_signal(stop)
            with pytest.raises(subprocess.TimeoutExpired):
                process.wait(0.5)
            client.put("go", "")
            _, errors = process.communicate(timeout=60)
        finally:
            process.kill()
        assert process.returncode == (0 if stop == signal.SIGTERM else -signal.SIGINT), errors
    assert {item.key for item in client.range("sent/", prefix=True)} == {"sent/a", "sent/b"}
    stats = queue.stats()
    assert (stats.ready, stats.claimed) == (1, 0)


GROUP_MEMBER = """
import signal, sys, time
from recipes.sync import Client, Topic

signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGTERM, lambda *_: billing.stop())
kv = Client(sys.argv[1], namespace=sys.argv[2], timeout=30)

def charge(message):
    print("under way", flush=True)
    while kv.get("go") is None:
        time.sleep(0.02)
    kv.put("charged/" + message.text, "")

billing = Topic(kv, "orders").consume("billing", ttl=60)
billing.run(charge)
"""


@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGTERM])
@needs_signals
def test_consumer_group_member_finishes_running_handlers_on_sigterm_or_sigint(
    client: Client, endpoint: str, stop: signal.Signals
) -> None:
    topic = Topic(client, "orders")
    for text in "ab":
        topic.publish(text, key="same")
    arguments = [GROUP_MEMBER, endpoint, client.namespace.decode()]
    with subprocess.Popen([sys.executable, "-c", *arguments], stdout=PIPE, stderr=PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "under way\n"
            process.send_signal(stop)
            with pytest.raises(subprocess.TimeoutExpired):
                process.wait(0.5)
            client.put("go", "")
            _, errors = process.communicate(timeout=60)
        finally:
            process.kill()
        assert process.returncode == (0 if stop == signal.SIGTERM else -signal.SIGINT), errors
    assert [item.key for item in client.range("charged/", prefix=True)] == ["charged/a"]
    with topic.consume("billing", ttl=60) as billing:
        assert billing.next(timeout=60).message.text == "b"


PARTITIONS = """
import signal, sys
from recipes.sync import Client, Partitioner

signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGTERM, lambda *_: partitioner.stop())

def work(partition):
    print("works\\n", end="", flush=True)  # in one piece: others print too
    partition.revoked.wait()
    kv.put(f"ended/{partition.number}", "")

kv = Client(sys.argv[1], namespace=sys.argv[2], timeout=30)
with Partitioner(kv, "billing", partitions=3, ttl=600) as partitioner:
    partitioner.run(work)
"""


@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGTERM])
@needs_signals
def test_sigterm_or_sigint_stops_a_partitioner_and_releases_its_claims(
    client: Client, endpoint: str, stop: signal.Signals
) -> None:
    arguments = [PARTITIONS, endpoint, client.namespace.decode()]
    with subprocess.Popen([sys.executable, "-c", *arguments], stdout=PIPE, stderr=PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert [process.stdout.readline() for _ in range(3)] == ["works\n"] * 3
            process.send_signal(stop)
            _, errors = process.communicate(timeout=60)
        finally:
            process.kill()
    assert process.returncode == (0 if stop == signal.SIGTERM else -signal.SIGINT), errors
    assert len(client.range("ended/", prefix=True)) == 3
    assert not client.range("partitions/billing/claims/", prefix=True)


INHERITED = """
import os, sys
from recipes import ForkedError, SessionLostError
from recipes.sync import Client, Queue, Work

kv = Client(sys.argv[1], namespace=sys.argv[2], timeout=30)
queue, work = Queue(kv, "mail"), Work(kv, "thumbnails")
queue.put_many(["a", "b"])
work.submit("cat.png")
jobs, worker = queue.consumer(ttl=600).open(), work.worker("ada", ttl=600).open()
job, task = jobs.claim(), worker.next()


def refused(function, error):
    try:
        function()
    except error:
        return True


if os.fork() == 0:
    assert job.lost.is_set() and task.lost.is_set()
    assert refused(job.ack, SessionLostError) and refused(task.ack, SessionLostError)
    assert refused(jobs.claim, ForkedError) and refused(worker.next, ForkedError)
    jobs.close()
    worker.close()
    with queue.consumer() as own:
        own.claim().ack()
    print("child", flush=True)
    os._exit(0)
_, status = os.wait()
assert status == 0, status
job.ack()
task.ack()
assert queue.pop() is None
jobs.close()
worker.close()
print("parent")
"""


@needs_fork
def test_job_claimed_before_a_fork_stays_with_the_parent(client: Client, endpoint: str) -> None:
    arguments = [INHERITED, endpoint, client.namespace.decode()]
    done = subprocess.run([sys.executable, "-c", *arguments], capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout) == (0, "child\nparent\n"), done.stderr


DAEMONS = """
import sys, threading, time
from recipes.sync import Client, Lock, Queue, Topic

kv = Client(sys.argv[1], namespace=sys.argv[2], timeout=30)

def listen():
    for message in Topic(kv, "news").subscribe():
        print(message)

def work():
    with Queue(kv, "mail").consumer() as jobs:
        for job in jobs:
            print(job)

def wait():
    with Lock(kv, "jobs"):
        print("taken")

for target in (listen, work, wait):
    threading.Thread(target=target, daemon=True).start()
while not (Queue(kv, "mail").stats().waiting and Lock(kv, "jobs").waiters()):
    time.sleep(0.01)
print("done")
"""


def test_daemon_threads_end_quietly_with_the_process(client: Client, endpoint: str) -> None:
    with Lock(client, "jobs", ttl=600):
        done = subprocess.run(
            [sys.executable, "-c", DAEMONS, endpoint, client.namespace.decode()],
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )
    assert (done.returncode, done.stdout) == (0, "done\n"), done.stderr
    assert "Traceback" not in done.stderr


PREFORK = """
import os, sys, threading
from recipes.sync import Client, Lock, Put, Session

kv = Client(sys.argv[1], namespace=sys.argv[2], timeout=30)  # made before the fork, as modules of web applications do
session = Session(kv, ttl=600)
session.open()
kv.put("parent", "")
children = []
for number in range(3):
    pid = os.fork()
    if pid == 0:
        with Lock(kv, "jobs", ttl=600) as held:
            kv.txn(when=[held.guard()], then=[Put(f"child/{number}", "")])
        sys.exit(0)
    children.append(pid)
assert all(os.waitpid(pid, 0)[1] == 0 for pid in children)
session.check()
assert kv.lease_ttl(session) > 0
print(kv.range("child/", prefix=True).count)
session.close()
"""


@needs_fork
def test_client_works_in_preforked_workers(client: Client, endpoint: str) -> None:
    """From 3.12 on Python itself warns of every fork of a process that has threads."""
    quiet = "ignore:This process:DeprecationWarning"
    done = subprocess.run(
        [sys.executable, "-W", quiet, "-c", PREFORK, endpoint, client.namespace.decode()],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
        env={**os.environ, "PYTHONDEVMODE": ""},
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "3\n", "")


ENDS = """
import multiprocessing, sys
from concurrent.futures import ThreadPoolExecutor
from recipes.sync import Client, Lock

def leave_open():
    kv = Client(sys.argv[1], namespace=sys.argv[2], timeout=30)
    with ThreadPoolExecutor() as pool:  # A lock of the main thread would be left to expire.
        print(bool(pool.submit(Lock(kv, "jobs", ttl=600).acquire).result()), flush=True)

if __name__ == "__main__":
    kv = Client(sys.argv[1], namespace=sys.argv[2], timeout=30)
    kv.put("parent", "")
    process = multiprocessing.get_context(sys.argv[3]).Process(target=leave_open)
    process.start()
    process.join()
    print(Lock(kv, "jobs").holder(), process.exitcode)
"""


@pytest.mark.parametrize("method", [pytest.param("fork", marks=needs_fork), "spawn"])
def test_multiprocessing_child_releases_its_lock_on_exit(
    client: Client, endpoint: str, method: str, tmp_path: Path
) -> None:
    program = tmp_path / "program.py"
    program.write_text(ENDS, encoding="utf-8")
    done = subprocess.run(
        [sys.executable, program, endpoint, client.namespace.decode(), method],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
        env={**os.environ, "PYTHONDEVMODE": ""},
    )
    assert (done.returncode, done.stdout) == (0, "True\nNone 0\n"), done.stderr
