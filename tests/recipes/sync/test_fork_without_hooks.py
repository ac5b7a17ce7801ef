"""A fork of which Python is not told, as uWSGI makes it: the child notices at its first call."""

from __future__ import annotations

import platform
import subprocess
import sys

import pytest

from recipes.sync import Client
from tests.support.platforms import needs_fork

pytestmark = pytest.mark.slow

SCRIPT = """
import asyncio, ctypes, os, signal, sys, threading, types
import recipes
from recipes._runtime.event_loops.background import background_loop
from recipes.sync import Cache, Client, IdSequence, Lock

master = os.getpid()
sys.modules["uwsgi"] = types.SimpleNamespace(worker_id=lambda: int(os.getpid() != master))
where = {"endpoints": sys.argv[1], "namespace": sys.argv[2], "timeout": 60}
kv = Client(**where)
held, view, ids = Lock(kv, "master", ttl=600).acquire(), Cache(kv, "seen/").open(), IdSequence(kv, "ids")
first = ids.next()
async_ids = recipes.IdSequence(recipes.Client(sys.argv[3], namespace=sys.argv[2], timeout=60), "others")
async_first = asyncio.new_event_loop().run_until_complete(async_ids.next())

def nothing():
    pass

def threads():
    together, done = threading.Barrier(8), []
    def request():
        together.wait()
        with Lock(kv, "job", ttl=60):
            done.append(ids.next())
    started = [threading.Thread(target=request) for _ in range(8)]
    for thread in started:
        thread.start()
    for thread in started:
        thread.join()
    assert len(set(done)) == 8 and first + 1 not in done

def follow():
    assert len(view) == 0
    kv.put("seen/k", "")
    view.wait_for(len, timeout=60)

def in_asyncio():
    assert asyncio.run(async_ids.next()) != async_first + 1

def contend():
    together = threading.Barrier(16)  # so many stacks that glibc unmaps those of the parent's threads afterwards
    started = [threading.Thread(target=together.wait) for _ in range(16)]
    for thread in started:
        thread.start()
    for thread in started:
        thread.join()
    for lock in [threading.Lock() for _ in range(3000)]:  # one shares its wait queue with any lock of the parent
        assert lock.acquire() and not lock.acquire(timeout=1e-6)

def keep_busy():
    background_loop().call_soon(keep_busy)

background_loop().call_soon_threadsafe(keep_busy)  # so it always asks for the interpreter's lock
for work in (nothing, threads, contend, follow, in_asyncio):
    while lookups := [one for one in threading.enumerate() if one is not threading.main_thread() and not one.daemon]:
        for thread in filter(threading.Thread.is_alive, lookups):  # one that is still starting cannot be joined
            thread.join()
    child = ctypes.PyDLL(None).fork()
    if not child:
        signal.alarm(60)
        sys.exit(work())
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert code == 0, (work, code)
    assert kv.txn(when=[held.guard()]), work
held.session.close()
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="calls fork() of the C library")
@needs_fork
def test_client_works_in_a_child_forked_without_at_fork_hooks_and_the_parent_is_unaffected(client: Client) -> None:
    # Use a host name, because resolving it needs a thread, which does not survive the fork.
    by_name = f"localhost:{client.endpoints[0].port}"
    command = [
        sys.executable,
        "-W",
        "ignore::ResourceWarning",
        "-c",
        SCRIPT,
        by_name,
        client.namespace.decode(),
        str(client.endpoints[0]),
    ]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert ended.returncode == 0, ended.stderr
