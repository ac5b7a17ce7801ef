"""Django's database connections are closed where handlers have opened them."""

import subprocess
import sys

import pytest

pytest.importorskip("django")
pytestmark = [pytest.mark.processes, pytest.mark.slow]

PROGRAM = """
import asyncio, gc, sys
import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection
from recipes import Service
from recipes._runtime.event_loops import thread_pool

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db", "CONN_MAX_AGE": 600}})
django.setup()
gc.disable()
thread_pool.IDLE_SECONDS = 0.05
svc, used = Service("shop", endpoints=sys.argv[1], namespace=sys.argv[2]), []

def query() -> None:
    connection.cursor().execute("select 1")
    used.append(django.db.connections["default"])

async def query_and_break() -> None:
    await sync_to_async(query)()
    await sync_to_async(lambda: connection.connection.close())()

async def main():
    task = svc.task(max_tries=1, keep=None)(query_and_break if sys.argv[3] == "async" else query)
    await task.enqueue_many([(), (), ()])
    async with svc, asyncio.timeout(60):
        while len(used) < 3 or any(one.connection is not None for one in used):
            assert not (await task.stats()).dead

asyncio.run(main())
"""


@pytest.mark.parametrize("kind", ["async", "plain"])
def test_no_connection_outlives_an_async_attempt_or_an_idle_thread(node, namespace, tmp_path, kind):
    subprocess.run([sys.executable, "-c", PROGRAM, node.endpoint, namespace, kind], cwd=tmp_path, check=True)
