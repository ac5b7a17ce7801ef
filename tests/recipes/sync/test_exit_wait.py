"""The exit waits briefly for the validators and listeners that are running, after all ``atexit`` hooks."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from textwrap import dedent

import pytest

from recipes.sync import Client, Lock
from tests.support.platforms import needs_fork, needs_signals
from tests.support.waiting import SECONDS_MAX, until

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.one_server_suffices]

PROGRAM = """
import atexit, sys, threading, time

early_hooks = []
atexit.register(lambda: [hook() for hook in early_hooks])  # It runs after the library's own hooks.

from pydantic import BaseModel, field_validator

from recipes._runtime.event_loops import background, exit_wait
from recipes.sync import *
from tests.support.waiting import until

exit_wait.WAIT_SECONDS_MAX = 3600  # A needless wait fails the test, and a slow machine does not.
is_running = threading.Event()

def say(*words):
    print(*words, flush=True)

def run_into_the_wait(name):
    is_running.set()
    until(lambda: exit_wait._is_waiting)
    time.sleep(0.2)  # Without the wait, the process would have ended by now.
    say(name, "returned")

def hang(*_):
    is_running.set()
    threading.Event().wait()

validators = {}

class Settings(BaseModel):
    size: int = 0

    @field_validator("size")
    @classmethod
    def check(cls, size):
        validators.get(size, lambda: None)()
        return size

def open_settings():
    global kv, settings
    kv = Client(sys.argv[1], namespace=sys.argv[2], timeout=60)
    settings = HotConfig(kv, "c", model=Settings, default=Settings()).open()

def reject(count=1):
    for _ in range(count):
        refused = settings.refused
        kv.put("c", "{")
        settings.wait_refused(refused + 1)
"""

FREEZE = "import freezegun; freezegun.freeze_time('2030-01-01').start()\n"


@pytest.fixture
def command(endpoint: str, namespace: str):
    return lambda body, first="": [sys.executable, "-c", first + PROGRAM + dedent(body), endpoint, namespace]


def output_of(command: list[str]) -> list[str]:
    """Run a program that must end cleanly, and return its lines."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=SECONDS_MAX)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    return done.stdout.splitlines()


def test_exit_waits_for_a_running_validator(command) -> None:
    program = """
        open_settings()
        validators[1] = lambda: run_into_the_wait("the validator")
        kv.put("c", {"size": 1})
        is_running.wait()
    """
    assert output_of(command(program)) == ["the validator returned"]


def test_exit_waits_for_a_running_listener_and_drops_its_queued_calls(command) -> None:
    program = """
        open_settings()
        settings.on_invalid(lambda error: run_into_the_wait("the listener"))
        reject(3)
        is_running.wait()
    """
    assert output_of(command(program)) == ["the listener returned"]


def test_no_validation_starts_during_the_wait(command) -> None:
    program = """
        import asyncio

        def validate_during_the_wait(error):
            is_running.set()
            until(lambda: exit_wait._is_waiting)
            background.on_background_thread = lambda: True
            background.post = lambda function, argument: loop.call_soon_threadsafe(function, argument)
            loop = asyncio.new_event_loop()
            try:
                loop.run_until_complete(background.call_user_code(say, "validated"))
            except asyncio.CancelledError:
                say("refused")

        open_settings()
        settings.on_invalid(validate_during_the_wait)
        reject()
        is_running.wait()
    """
    assert output_of(command(program)) == ["refused"]


def test_earlier_exit_hook_can_wait_for_the_queued_calls_of_a_listener(command) -> None:
    program = """
        open_settings()
        calls = []
        may_return = threading.Event()
        settings.on_invalid(lambda error: calls.append(may_return.wait()))
        reject(3)

        def flush():
            may_return.set()
            until(lambda: len(calls) == 3)
            say("flushed", settings.current.size)

        early_hooks.append(flush)
        atexit.register(lambda: say("updated", settings.publish(Settings(size=5)) == settings.version))
    """
    assert output_of(command(program)) == ["updated True", "flushed 5"]


@pytest.mark.skipif(sys.version_info >= (3, 12), reason="this Python starts no thread in an exit hook")
def test_earlier_exit_hook_can_be_the_first_to_use_settings(command) -> None:
    program = """
        def record_run():
            open_settings()
            settings.update(size=5)
            say("updated", settings.current.size)
            validators[1] = lambda: run_into_the_wait("the validator")
            kv.put("c", {"size": 1})
            is_running.wait()

        early_hooks.append(record_run)
    """
    assert output_of(command(program)) == ["updated 5", "the validator returned"]


def test_program_that_runs_the_exit_hooks_itself_can_still_use_settings(command) -> None:
    program = """
        atexit._run_exitfuncs()  # as a test of an exit hook does
        open_settings()
        settings.update(size=5)
        say("updated", settings.wait_for(lambda current: current.size == 5).size)
    """
    assert output_of(command(program)) == ["updated 5"]


def test_listener_that_calls_the_library_during_the_wait_is_not_logged_as_failed(command) -> None:
    program = """
        def read_during_the_wait(error):
            is_running.set()
            until(lambda: exit_wait._is_waiting)
            kv.get("c")

        open_settings()
        settings.on_invalid(read_during_the_wait)
        reject()
        is_running.wait()
    """
    assert output_of(command(program)) == []


def test_wait_for_a_listener_that_hangs_is_limited(command) -> None:
    program = """
        open_settings()
        settings.on_invalid(hang)
        reject()
        is_running.wait()
        exit_wait.WAIT_SECONDS_MAX = 0.01
    """
    assert output_of(command(program)) == []


@pytest.mark.parametrize("freezes_first", [False, True], ids=["after the import", "before the import"])
def test_wait_for_a_listener_that_hangs_is_limited_under_a_frozen_clock(command, freezes_first: bool) -> None:
    program = """
        open_settings()
        settings.on_invalid(hang)
        reject()
        is_running.wait()
        exit_wait.WAIT_SECONDS_MAX = 0.01
    """
    first, last = (FREEZE, "") if freezes_first else ("", FREEZE)
    assert output_of(command(dedent(program) + last, first=first)) == []


HOLDER = """
from recipes.client.session import TTL_SECONDS_MIN as ttl

open_settings()
settings.on_invalid(hang)
reject()
is_running.wait()
is_working = threading.Event()

def work(*_):
    while True:
        is_working.set()
        say(time.time())
        time.sleep(0.01)

def start(function, *args):
    threading.Thread(target=function, args=args, daemon=True).start()
    is_working.wait()

def work_under(lock):
    with lock:
        work()
"""

ABANDON = """
svc = Service("shop", endpoints=sys.argv[1], namespace=sys.argv[2], ttl=ttl, drain=0)

@svc.leader("x")
def lead(leadership: Leadership):
    work()

with svc:
    is_working.wait()
"""

HOLDERS = {
    "lock": ("x/", "start(work_under, Lock(kv, 'x', ttl=ttl))"),
    "lock of a closed client": ("x/", "start(work_under, Lock(kv, 'x', ttl=ttl)); kv.close()"),
    "leader": ("x/", "start(Election(kv, 'x', ttl=ttl).run, work)"),
    "job": ("queues/x/claims/", "Queue(kv, 'x').put('1'); start(lambda: Queue(kv, 'x').run(work, ttl=ttl))"),
    "shard": (
        "partitions/x@readers/",
        "Topic(kv, 'x').publish('1'); start(Topic(kv, 'x').consume('readers', shards=1, ttl=ttl).run, work)",
    ),
    "abandoned leader": ("leaders/shop/x/", ABANDON),
}
"""By kind: the prefix of the key that gives the right, and a program that ends while a thread works under it."""


def test_service_with_a_stuck_handler_stops_if_the_clock_was_frozen_before_the_import(command) -> None:
    program = "ttl = 600; is_working = is_running; work = hang" + ABANDON.replace("drain=0", "drain=0.01")
    assert output_of(command(program, first=FREEZE)) == []


@pytest.mark.parametrize(("prefix", "holder"), HOLDERS.values(), ids=HOLDERS)
def test_wait_ends_before_a_right_with_the_shortest_ttl_passes_on(command, client: Client, prefix, holder) -> None:
    """No other process can get the right while its key exists, so the last work must precede the key's deletion."""
    with ThreadPoolExecutor() as pool:
        output = pool.submit(output_of, command(f"{HOLDER}exit_wait.WAIT_SECONDS_MAX = 2 * ttl\n{holder}"))
        until(lambda: output.done() or leased_keys(client, prefix))
        assert leased_keys(client, prefix), output.result()
        until(lambda: not leased_keys(client, prefix))
        passed_on_at = time.time()
        # Each line is the time of a step of work. The last line may be cut off, which only makes its number smaller.
        assert max(map(float, output.result())) < passed_on_at


def leased_keys(client: Client, prefix: str) -> list[str]:
    return [item.key for item in client.range(prefix, prefix=True) if item.lease_id]


@pytest.mark.parametrize(
    "loss",
    ["session.close()", "kv.delete('x/', prefix=True); until(lambda: lock.held.lost.is_set())"],
    ids=["closed session", "deleted key"],
)
def test_exit_does_not_wait_while_a_thread_works_under_a_lock_that_has_passed_on(command, loss: str) -> None:
    program = "session = Session(kv, ttl=600).open(); start(work_under, lock := Lock(kv, 'x', session=session)); "
    assert output_of(command(HOLDER + program + loss))


@pytest.mark.parametrize(
    "holder",
    [
        "threading.Thread(target=lambda: (Lock(kv, 'x', ttl=600).acquire(), work()), daemon=True).start()",
        ABANDON,
    ],
    ids=["lock", "abandoned leader"],
)
def test_exit_waits_while_the_rights_in_use_are_far_from_expiring(command, holder: str) -> None:
    before = """
        open_settings()
        ttl = 600
        is_working = threading.Event()
        unused = threading.Thread(target=Lock(kv, "ended thread", ttl=2).acquire)
        unused.start()
        unused.join()
        exit_wait.EXPIRY_MARGIN_SECONDS = 2

        def work():
            is_working.set()
            threading.Event().wait()
    """
    after = """
        is_working.wait()
        settings.on_invalid(lambda error: run_into_the_wait("the listener"))
        reject()
        is_running.wait()
    """
    assert output_of(command(dedent(before) + holder + dedent(after))) == ["the listener returned"]


@pytest.mark.parametrize(
    "holder",
    [
        "held = Lock(kv, 'x', ttl=600).acquire()",
        "held = Election(kv, 'x', ttl=600).campaign()",
        "Queue(kv, 'x').put('1'); job = Queue(kv, 'x').consumer(ttl=600).open().claim()",
    ],
    ids=["lock", "leadership", "job"],
)
def test_exit_lets_a_right_of_the_main_thread_expire_and_waits_for_a_listener(command, client: Client, holder) -> None:
    """Any thread may rely on that right, so it must not pass to another process during the wait."""
    program = f"""
        open_settings()
        {holder}
        settings.on_invalid(lambda error: run_into_the_wait("the listener"))
        reject()
        is_running.wait()
    """
    assert output_of(command(program)) == ["the listener returned"]
    assert any(item.lease_id for prefix in ("x/", "queues/x/claims/") for item in client.range(prefix, prefix=True))
    for lease in {item.lease_id for item in client.range("", prefix=True)} - {0}:
        client.revoke_lease(lease)


def test_exit_waits_for_a_listener_if_the_main_thread_has_released_its_lock(command) -> None:
    program = """
        open_settings()
        with Lock(kv, "x") as held:
            settings.on_invalid(lambda error: run_into_the_wait("the listener"))
        reject()
        is_running.wait()
    """
    assert output_of(command(program)) == ["the listener returned"]


@needs_signals
def test_locks_are_released_before_the_wait_which_ctrl_c_ends(command, endpoint: str, namespace: str) -> None:
    program = """
        import signal

        def report_the_wait():
            is_running.set()
            until(lambda: exit_wait._running and exit_wait._is_waiting)
            say("waiting")
            hang()

        signal.signal(signal.SIGINT, signal.default_int_handler)
        open_settings()
        ended = threading.Thread(target=Lock(kv, "x", ttl=600).acquire)
        ended.start()
        ended.join()
        validators[1] = report_the_wait
        kv.put("c", {"size": 1})
        is_running.wait()
    """
    with subprocess.Popen(command(program), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "waiting\n"
            with Client(endpoint, namespace=namespace) as kv:
                assert Lock(kv, "x").holder() is None
            process.send_signal(signal.SIGINT)
            _, log = process.communicate(timeout=SECONDS_MAX)
        finally:
            process.kill()
    assert process.returncode == 0
    assert "Traceback" not in log


@needs_fork
def test_forked_child_runs_validators_and_does_not_wait_for_the_calls_of_its_parent(command) -> None:
    program = """
        import os, warnings

        warnings.simplefilter("ignore", DeprecationWarning)
        open_settings()
        settings.on_invalid(lambda error: run_into_the_wait("the listener") if os.getpid() == parent else None)
        parent = os.getpid()
        reject()
        is_running.wait()
        # An update of the malformed document would fail until the parent's report of the rejection is stored.
        kv.put("c", {"size": 1})
        for drops_hooks in (False, True):
            if not (child := os.fork()):
                if drops_hooks:  # as a child of multiprocessing does
                    atexit._clear()
                settings.update(size=5 + drops_hooks)
                say("updated", settings.current.size)
                os._exit(0) if drops_hooks else sys.exit()
            os.waitpid(child, 0)
    """
    assert output_of(command(program)) == ["updated 5", "updated 6", "the listener returned"]
