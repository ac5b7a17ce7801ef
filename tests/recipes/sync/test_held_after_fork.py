"""What a process holds when it forks stays with it: the child has lost it, and makes its own."""

from __future__ import annotations

import subprocess
import sys

import pytest

from recipes.sync import Client
from tests.support.platforms import needs_fork

pytestmark = [pytest.mark.guarantee, pytest.mark.processes]

SCRIPT = """
import os, sys
from recipes.sync import *

kv = Client(sys.argv[1], namespace=sys.argv[2], timeout=30)
lock, permit = Lock(kv, "lock", ttl=600), Semaphore(kv, "permits", 2, ttl=600)
several, barrier = MultiLock(kv, ["a", "b"], ttl=600), DoubleBarrier(kv, "barrier", 1, ttl=600)
session = Session(kv, ttl=600).open()
held = [lock.acquire(), permit.acquire(), several.acquire(), barrier.enter(), Election(kv, "lead", ttl=600).campaign()]
keys = {item.key for item in kv.range("", prefix=True)}

if os.fork() == 0:
    for thing in held:
        assert thing.lost.is_set(), thing
        try:
            thing.check()
        except SessionLostError as error:
            assert "the parent process, from before the fork" in str(error), error
        else:
            raise AssertionError(thing)
    assert lock.held is None and session.state is SessionState.LOST
    session.close()
    assert [lock.release(), permit.release(), several.release(), barrier.leave(), held[-1].resign()] == [False] * 5
    reason = "in time"
    while "in time" in reason:  # the holder is unknown if the timeout expires before the first response
        try:
            lock.acquire(timeout=0.5)
        except AcquireTimeoutError as error:
            reason = str(error)
        else:
            raise AssertionError("held twice")
    assert f":{os.getppid()}" in reason, reason
    with permit, Lock(kv, "another") as own:  # the same objects, anew
        assert kv.get(own.key).text.endswith(f":{os.getpid()}")
    assert {item.key for item in kv.range("", prefix=True)} == keys
    print("child", flush=True)
    kv.close()
    os._exit(0)

_, status = os.wait()
assert status == 0, status
for thing in held:
    thing.check()
assert {item.key for item in kv.range("", prefix=True)} == keys
assert lock.release() and permit.release() and several.release() and barrier.leave() and held[-1].resign()
session.close()
print("parent")
"""


@needs_fork
def test_locks_held_at_a_fork_stay_with_the_parent(client: Client, endpoint: str) -> None:
    arguments = [SCRIPT, endpoint, client.namespace.decode()]
    done = subprocess.run([sys.executable, "-c", *arguments], capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout) == (0, "child\nparent\n"), done.stderr
