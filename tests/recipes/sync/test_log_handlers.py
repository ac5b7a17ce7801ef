"""Programs whose logging handler calls a blocking recipe keep running, with threads and with gevent."""

from __future__ import annotations

import subprocess
import sys

import pytest

from recipes.sync import Client, Lock
from tests.support.waiting import SECONDS_MAX

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.one_server_suffices]

PATCH = "from gevent import monkey; monkey.patch_all()"

SETUP = """
import logging, logging.handlers, queue, sys, threading
from dataclasses import dataclass

from recipes._runtime.loggers import get_logger
from recipes._runtime.event_loops.background import background_loop, lease_loop
from recipes.sync import Client, HotConfig, Lock
from tests.support.waiting import until

@dataclass
class Settings:
    size: int = 0

class Handler(logging.Handler):
    def __init__(self, action):
        super().__init__(logging.WARNING)
        self.emit = action

def warn_on(loop, message):
    loop.call_soon_threadsafe(get_logger("recipes.test").warning, message)

root = logging.getLogger()
kv = Client(sys.argv[1], namespace=sys.argv[2], timeout=60)
settings = HotConfig(kv, "c", model=Settings, default=Settings()).open()
"""


@pytest.fixture(params=["threads", "gevent"])
def output_of(request, endpoint, namespace):
    """Runs a program, and returns the lines that it has printed."""
    if request.param == "gevent":
        pytest.importorskip("gevent")

    def run(body):
        program = (PATCH if request.param == "gevent" else "") + SETUP + body
        command = [sys.executable, "-c", program, endpoint, namespace]
        done = subprocess.run(command, capture_output=True, text=True, timeout=SECONDS_MAX)
        assert done.returncode == 0, done.stderr
        assert "Traceback" not in done.stderr
        return done.stdout.splitlines()

    return run


CALLS_WHILE_THE_LOOPS_LOG = """
got = []

def emit(record):
    if record.name == "shop":
        warn_on(lease_loop(), "renewal")
        size = settings.current.size + 1
        kv.put("c", f'{{"size": {size}, "typo{size}": 1}}')  # The background loop warns about the unknown field.
        settings.wait_for(lambda now: now.size == size)
        with Lock(kv, "alerts"):
            pass
    got.append(record.name.partition(".")[0])

root.addHandler(Handler(emit))
threads = [threading.Thread(target=logging.getLogger("shop").error, args=["declined"]) for _ in range(5)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
until(lambda: len(got) == 15)
print(got.count("shop"), got.count("recipes"))
"""


def test_handler_that_calls_recipes_while_both_loops_log_gets_every_record(output_of):
    assert output_of(CALLS_WHILE_THE_LOOPS_LOG) == ["5 10"]


CALLS_FOR_THE_LIBRARYS_RECORDS = """
errors = []

def emit(record):
    try:
        kv.put("last-warning", record.getMessage())
    except RuntimeError as error:
        errors.append(error)

handler = Handler(emit)
root.addHandler(handler)
warn_on(background_loop(), "one")
warn_on(lease_loop(), "two")
until(lambda: len(errors) == 2)
print(*errors, sep="\\n")

root.removeHandler(handler)
records = queue.Queue()
logging.handlers.QueueListener(records, handler).start()
root.addHandler(logging.handlers.QueueHandler(records))
for loop in (background_loop(), lease_loop()):
    warn_on(loop, "queued")
    until(lambda: kv.delete("last-warning"))
assert len(errors) == 2
"""


def test_call_for_a_loops_record_is_refused_and_works_behind_a_queue_handler(output_of):
    first, second = output_of(CALLS_FOR_THE_LIBRARYS_RECORDS)
    assert first == second
    assert "put the handler behind a QueueHandler" in first


EXITS_WITH_A_POSTPONED_RECORD = """
from recipes._runtime import busy_handlers

busy_handlers.RETRY_SECONDS = 3600
handler = Handler(lambda record: print(record.getMessage(), flush=True))
root.addHandler(handler)
ended = threading.Thread(target=Lock(kv, "held at exit", ttl=600).acquire)
ended.start()
ended.join()
with handler.lock:
    warn_on(background_loop(), "last words")
    settings.wait_for(lambda _: True)
"""


def test_record_that_is_postponed_at_the_exit_is_emitted_and_locks_are_released(output_of, endpoint, namespace):
    assert output_of(EXITS_WITH_A_POSTPONED_RECORD) == ["last words"]
    with Client(endpoint, namespace=namespace, timeout=30) as kv:
        assert Lock(kv, "held at exit").holder() is None


OVERTAKES_A_GREENLET = """
import gevent

NativeQueue = monkey.get_original("queue", "SimpleQueue")
has_begun = NativeQueue()
may_end = NativeQueue()

def emit(record):
    if record.name != "shop":
        has_begun.put(None)
        may_end.get()
    print(record.getMessage())

handler = Handler(emit)
root.addHandler(handler)
with handler.lock:
    waiter = gevent.spawn(logging.getLogger("shop").error, "greenlet")
    gevent.idle()
warn_on(background_loop(), "loop")
has_begun.get()  # This does not yield, so the loop takes the lock before the greenlet wakes up.
gevent.idle()
may_end.put(None)
waiter.join()
"""


@pytest.mark.parametrize("output_of", ["gevent"], indirect=True)
def test_greenlet_that_waits_for_a_handler_wakes_up_after_a_loop_has_used_it(output_of):
    assert output_of(OVERTAKES_A_GREENLET) == ["loop", "greenlet"]
