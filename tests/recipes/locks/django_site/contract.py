"""Locks in Django's transactions. ``test_django_transactions.py`` runs this file, because Django's setup is global."""

from __future__ import annotations

import asyncio
import os
import secrets
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, nullcontext
from unittest.mock import Mock

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.core.exceptions import ObjectDoesNotExist
from django.core.management import call_command
from django.db import DatabaseError, OperationalError, ProgrammingError, connection, connections, transaction
from django.test import TestCase
from django.test.utils import CaptureQueriesContext

import recipes
from recipes import sync
from recipes._runtime.event_loops.background import background_loop
from recipes.errors import AcquireTimeoutError, SessionLostError
from recipes.integrations._outbox.tables import MissingTableError
from recipes.integrations.django.fence import fence
from recipes.locks.acquisition import Acquisition
from recipes.locks.sql import transaction as kept_locks
from recipes.locks.sql.django_hooks import hooks_of
from tests.recipes.locks.django_site.bank import add_one, add_one_async, balance_of, open_account, svc
from tests.support.line_counts import lines_run
from tests.support.processes import NodeProcess
from tests.support.waiting import SECONDS_MAX, eventually, until

kv = sync.Client.from_env()


def new_account() -> str:
    name = secrets.token_hex(4)
    open_account(name)
    return name


@pytest.fixture
def account() -> Iterator[str]:
    yield new_account()
    until(lambda: not kv.range("locks/", prefix=True))
    # A cancelled waiter ends in the background, and may still be revoking its lease when no key is left.
    until(lambda: not kept_locks.active and not kept_locks.local_waiters, "an acquisition has not ended")


@pytest.fixture
def name(account: str) -> str:
    return f"locks/accounts/{account}"


@pytest.fixture
def short_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kept_locks, "WAIT_SECONDS_MAX", 0.2)
    monkeypatch.setattr(kept_locks, "POLL_SECONDS", 0.05)


@pytest.fixture
def start() -> Iterator[Callable[..., Future]]:
    """Run a function on another thread, and so on other connections."""

    def run(function: Callable[..., object], *args: object) -> object:
        try:
            return function(*args)
        finally:
            connections.close_all()

    with ThreadPoolExecutor(8) as pool:
        yield lambda *call: pool.submit(run, *call)


def keys_of(name: str) -> int:
    return len(kv.range(f"{name}/", prefix=True))


def deposit(account: str) -> None:
    with transaction.atomic(), svc.lock(f"locks/accounts/{account}"):
        add_one(account)


@contextmanager
def acquired(lock: sync.Lock) -> Iterator[None]:
    lock.acquire()
    yield
    assert lock.release()


@contextmanager
def in_another_process(*lines: str) -> Iterator[subprocess.Popen[bytes]]:
    program = "\n".join(["from tests.recipes.locks.django_site.contract import *", *lines])
    with subprocess.Popen([sys.executable, "-c", program]) as process:
        try:
            yield process
            process.wait(SECONDS_MAX)
        finally:
            process.kill()


FORMS = {
    "svc.lock": svc.lock,
    "Lock": lambda name: sync.Lock(kv, name),
    "acquire": lambda name: acquired(sync.Lock(kv, name)),
    "MultiLock": lambda name: sync.MultiLock(kv, [name, f"{name}-too"]),
    "write lock": lambda name: sync.RWLock(kv, name).write_lock(),
}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("is_committed", [True, False])
def test_lock_lasts_until_the_transaction_ends_and_can_be_taken_again(account, name, form, is_committed):
    with transaction.atomic():
        for _ in range(2):
            with FORMS[form](name):
                add_one(account)
            assert keys_of(name) == 1
        transaction.set_rollback(not is_committed)
    assert keys_of(name) == 0
    assert balance_of(account) == 2 * is_committed


def test_kept_lock_can_be_taken_through_any_class(account, name):
    with transaction.atomic():
        with svc.lock(name) as first:
            add_one(account)
        with sync.Lock(kv, name, timeout=0) as again:
            assert again.fencing_token == first.fencing_token
            assert kv.txn(when=[again.guard()])
        with sync.MultiLock(kv, [f"{name}-too", name], timeout=SECONDS_MAX) as both:
            assert both[name].fencing_token == first.fencing_token < both[f"{name}-too"].fencing_token


def test_reader_follows_its_own_writer(account, name):
    lock = sync.RWLock(kv, name, timeout=SECONDS_MAX)
    with transaction.atomic():
        with lock.write_lock():
            add_one(account)
        with lock.read_lock(), sync.RWLock(kv, name, timeout=SECONDS_MAX).read_lock():
            assert balance_of(account) == 1


def test_lock_that_protects_no_write_is_released_with_its_block(account, name):
    with transaction.atomic():
        add_one(account)
        with svc.lock(name), transaction.atomic():
            balance_of(account)
        with svc.lock(name, limit=2):
            add_one(account)
        with svc.lock(name):
            add_one(new_account_elsewhere(), "other")
        assert keys_of(name) == 0


def new_account_elsewhere() -> str:
    with connections["other"].cursor() as cursor:
        cursor.execute("INSERT INTO accounts VALUES (%s, 0)", [name := secrets.token_hex(4)])
    return name


def test_lock_lasts_until_each_transaction_in_which_it_wrote_has_ended(account, name):
    second = new_account()
    with transaction.atomic("other"):
        with transaction.atomic(), svc.lock(name):
            add_one(account)
            add_one(second, "other")
        assert keys_of(name) == 1
    assert keys_of(name) == 0


def test_commit_hook_finds_the_lock_free(account, name):
    seen = []
    with transaction.atomic(), svc.lock(name):
        add_one(account)
        transaction.on_commit(lambda: seen.append(keys_of(name)))
    assert seen == [0]


def test_closing_the_connection_releases_the_lock(account, name):
    with transaction.atomic():
        with svc.lock(name):
            add_one(account)
        connections["default"].close()
        assert keys_of(name) == 0


def test_transaction_of_a_test_case_keeps_no_lock(account, name):
    atomics = TestCase._enter_atomics()
    try:
        deposit(account)
        assert keys_of(name) == 0
    finally:
        TestCase._rollback_atomics(atomics)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_leaves_the_kept_lock_alone(account, name):
    with transaction.atomic():
        with svc.lock(name):
            add_one(account)
        if not (child := os.fork()):
            connections["default"].connection = None
            connections["default"].close()
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        assert keys_of(name) == 1


def test_lost_lock_prevents_the_commit(account, name):
    def write_and_lose():
        with svc.lock(name):
            add_one(account)
        kv.delete(f"{name}/", prefix=True)
        (kept,) = next(one for one in kept_locks.active)._kept
        until(lambda: not kept.contenders[0].is_held)

    with pytest.raises(SessionLostError, match="was lost before"):
        transaction.atomic(write_and_lose)()
    assert balance_of(account) == 0


def keep_many(client: sync.Client, account: str, count: int = 3 * kept_locks.OWN_LEASES_MAX) -> None:
    for number in range(count):
        with sync.Lock(client, f"locks/lines/{account}/{number}"):
            add_one(account)


def leases_of_locks() -> list[int]:
    """Return the lease of each lock's key, oldest key first."""
    return [item.lease_id for item in sorted(kv.range("locks/", prefix=True), key=lambda item: item.create_revision)]


def has_ended(lease_id: int) -> bool:
    return lease_id not in kv.leases()


@pytest.mark.parametrize("is_committed", [True, False])
def test_many_kept_locks_share_a_lease_that_ends_with_the_transaction(account, is_committed):
    with transaction.atomic():
        keep_many(kv, account)
        leases = leases_of_locks()
        assert len(leases) == 3 * kept_locks.OWN_LEASES_MAX
        assert len(set(leases)) == kept_locks.OWN_LEASES_MAX + 1
        transaction.set_rollback(not is_committed)
    assert leases_of_locks() == []
    until(lambda: has_ended(leases[-1]))


def test_lock_on_the_shared_lease_can_outlast_the_transaction(account, name):
    lock = sync.Lock(kv, name)
    with transaction.atomic():
        keep_many(kv, account)
        held = lock.acquire()
        *_, last_kept, shared = leases_of_locks()
        assert shared == last_kept
    assert leases_of_locks() == [shared]
    assert not held.lost.is_set()
    assert lock.release()
    until(lambda: has_ended(shared))


def test_failed_acquisitions_leave_the_shared_lease_and_its_locks_alone(account, name, start):
    other = sync.Lock(kv, name)
    start(other.acquire).result()
    with transaction.atomic():
        keep_many(kv, account)
        leases = leases_of_locks()
        assert sync.Lock(kv, name).try_acquire() is None
        with pytest.raises(AcquireTimeoutError):
            sync.Lock(kv, name).acquire(timeout=0.3)
        until(lambda: leases_of_locks() == leases)
    assert balance_of(account) == 3 * kept_locks.OWN_LEASES_MAX
    until(lambda: has_ended(leases[-1]))
    assert other.release()


def test_lock_with_another_ttl_or_a_given_session_does_not_use_the_shared_lease(account, name):
    with sync.Session(kv) as session, transaction.atomic():
        keep_many(kv, account)
        with sync.Lock(kv, name, ttl=2) as short, sync.Lock(kv, f"{name}-too", session=session):
            *_, shared, own, given = leases_of_locks()
            assert (short.session.ttl, given) == (2, session.lease_id)
            assert own != shared


def test_loss_of_the_shared_lease_prevents_the_commit(account, name):
    with pytest.raises(SessionLostError, match="was lost before the transaction"), transaction.atomic():
        keep_many(kv, account)
        with sync.Lock(kv, name) as held:
            session = held.session
        kv.revoke_lease(leases_of_locks()[-1])
        session.probe()
        assert session.lost.wait(SECONDS_MAX)
    assert balance_of(account) == 0


def test_outer_lock_follows_a_nested_one_and_excludes_others(account, name, start):
    with transaction.atomic():
        with svc.lock(f"{name}/lines/2"):
            add_one(account)
        waiter = start(deposit, account)
        until(lambda: keys_of(name) == 2)
        with svc.lock(name, timeout=0), svc.lock(f"{name}/lines/2", timeout=0):
            add_one(account)
        assert not waiter.done()
    waiter.result(SECONDS_MAX)
    assert balance_of(account) == 3


def test_transactions_that_take_a_line_and_then_its_order_do_not_deadlock(account, name, start):
    have_lines = threading.Barrier(3)

    def change(line: str) -> None:
        with transaction.atomic():
            with svc.lock(f"{name}/lines/{line}"):
                add_one(line)
            have_lines.wait(SECONDS_MAX)
            with svc.lock(name):
                add_one(account)

    for changing in [start(change, new_account()) for _ in range(3)]:
        changing.result(SECONDS_MAX)
    assert balance_of(account) == 3


@pytest.mark.parametrize("timeout", [0, 0.2])
def test_outer_lock_after_a_nested_one_waits_for_an_earlier_holder(account, name, timeout):
    with sync.Lock(kv, name), transaction.atomic():
        with svc.lock(f"{name}/lines/2"):
            add_one(account)
        with pytest.raises(AcquireTimeoutError), svc.lock(name, timeout=timeout):
            pytest.fail("the lock has two holders")


@pytest.fixture
def searches(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """A list that grows whenever a transaction begins to search for its waiters."""
    searches = []
    search = kept_locks.Transaction._blocked_waiters
    monkeypatch.setattr(kept_locks.Transaction, "_blocked_waiters", lambda self: searches.append(1) or search(self))
    return searches


def test_long_transaction_commits_if_nobody_waits(account, name, short_bound, searches):
    with transaction.atomic():
        with svc.lock(name), svc.lock(f"{name}/lines/2"):
            add_one(account)
        until(lambda: len(searches) > 12)
    assert balance_of(account) == 1


@pytest.mark.parametrize("kept", ["", "/lines/2"])
def test_view_that_waits_for_its_own_readers_commits_and_they_are_refused(account, name, short_bound, start, kept):
    def read() -> None:
        with svc.lock(name):
            pytest.fail("the lock has two holders")

    with transaction.atomic():
        with svc.lock(name + kept):
            add_one(account)
        for reading in [start(read) for _ in range(6)]:
            with pytest.raises(SessionLostError, match="was not acquired: another transaction"):
                reading.result(SECONDS_MAX)
        with svc.lock(name):
            add_one(account)
    assert balance_of(account) == 2


def test_view_that_waits_for_its_own_writer_ends_and_loses_no_update(account, name, short_bound, start):
    with transaction.atomic():
        deposit(account)
        with pytest.raises(SessionLostError, match="was not acquired: another transaction"):
            start(deposit, account).result(SECONDS_MAX)
    start(deposit, account).result(SECONDS_MAX)
    assert balance_of(account) == 2


def test_refused_waiter_whose_key_is_deleted_late_does_not_prevent_the_commit(
    account, name, short_bound, start, searches, monkeypatch
):
    abandon = Acquisition.abandon

    async def abandon_after_a_whole_search(acquisition: Acquisition) -> None:
        searches.clear()
        await eventually(lambda: len(searches) > 1 or not kept_locks.active)
        await abandon(acquisition)

    monkeypatch.setattr(Acquisition, "abandon", abandon_after_a_whole_search)
    with transaction.atomic():
        deposit(account)
        with pytest.raises(SessionLostError, match="was not acquired: another transaction"):
            start(svc.lock(name).__enter__).result(SECONDS_MAX)
    assert balance_of(account) == 1


@pytest.mark.parametrize("kept", ["", "/lines/2"])
def test_transaction_that_waits_for_another_process_cannot_commit(account, name, short_bound, kept):
    def wait_for_other_process() -> None:
        with svc.lock(name + kept):
            add_one(account)
        with in_another_process(f"with svc.lock({name!r}): pass") as other:
            pass
        assert other.returncode == 0

    with pytest.raises(SessionLostError, match="cannot commit"):
        transaction.atomic(wait_for_other_process)()
    assert balance_of(account) == 0
    deposit(account)
    assert balance_of(account) == 1


def test_waiters_are_found_with_a_role_that_may_read_only_its_locks(account, name, short_bound, start):
    with NodeProcess(args=["--bcrypt-cost=4"]) as node:
        with sync.Client(node.endpoint, timeout=SECONDS_MAX) as root:
            for user in ("root", "bank"):
                root.auth.add_role(user)
                root.auth.add_user(user, "secret")
                root.auth.grant_role(user, user)
            root.auth.grant_permission("bank", "readwrite", "locks/accounts/", prefix=True)
            root.auth.enable()

        def read() -> int:
            with sync.Lock(narrow, name):
                return balance_of(account)

        with sync.Client(node.endpoint, user="bank", password="secret") as narrow, transaction.atomic():
            with sync.Lock(narrow, name):
                add_one(account)
            with pytest.raises(SessionLostError, match="was not acquired: another transaction"):
                start(read).result(SECONDS_MAX)


def test_kept_lock_of_a_closed_client_is_left_to_expire(account, name):
    with transaction.atomic():
        with sync.Client.from_env() as own, sync.Lock(own, name, ttl=600) as held:
            add_one(account)
        assert keys_of(name) == 1
    assert balance_of(account) == 1
    kv.delete(held.key)


def transfer(first: str, second: str) -> bool:
    """Deposit into two accounts once another transaction has begun with the second. Return whether that committed."""
    kept_locks.WAIT_SECONDS_MAX, kept_locks.POLL_SECONDS = 0.2, 0.05
    try:
        with transaction.atomic():
            with svc.lock(f"locks/accounts/{first}"):
                add_one(first)
                kv.put(f"begun/{first}", "")
                until(lambda: kv.get(f"begun/{second}"))
            deposit(second)
    except SessionLostError:
        return False
    return True


def test_opposite_orders_end_on_two_threads(account, short_bound, start):
    second = new_account()
    transfers = [start(transfer, account, second), start(transfer, second, account)]
    commits = sum(one.result(SECONDS_MAX) for one in transfers)
    assert balance_of(account) == balance_of(second) == commits < 2


def test_opposite_orders_end_in_two_processes(account, short_bound):
    second = new_account()
    with in_another_process(f"sys.exit(10 + transfer({second!r}, {account!r}))") as other:
        commits = transfer(account, second)
    assert balance_of(account) == balance_of(second) == commits + other.returncode - 10 < 2


def test_async_block_keeps_its_lock_although_its_loop_ends(account, name):
    async def three_at_once() -> None:
        await asyncio.gather(*(add_one_async(account) for _ in range(3)))

    with transaction.atomic():
        async_to_sync(three_at_once)()
        assert keys_of(name) == 1
        deposit(account)
        async_to_sync(add_one_async)(account)
    assert (keys_of(name), balance_of(account)) == (0, 5)


def test_async_block_outside_a_transaction_releases_its_lock(account, name):
    async_to_sync(add_one_async)(account)
    assert (keys_of(name), balance_of(account)) == (0, 1)


def test_async_block_in_a_transaction_is_cancelled_by_the_loss_of_its_lock(account, name):
    async def hold() -> None:
        async with svc.lock(name) as held:
            await svc.client.delete(held.key)
            await asyncio.Event().wait()

    with transaction.atomic(), pytest.raises(SessionLostError, match="deleted its key"):
        async_to_sync(hold)()


def test_async_waiter_in_a_transaction_can_time_out_or_be_cancelled(account, name):
    async def give_up() -> None:
        with pytest.raises(AcquireTimeoutError):
            async with svc.lock(name, timeout=0.1):
                pytest.fail("the lock has two holders")
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.1), svc.lock(name):
                pytest.fail("the lock has two holders")

    with sync.Lock(kv, name), transaction.atomic():
        async_to_sync(give_up)()
        until(lambda: keys_of(name) == 1)


def test_async_block_that_cannot_ask_its_busy_thread_may_write_only_outside_a_transaction(account, name, monkeypatch):
    monkeypatch.setattr("recipes.locks.sql.async_to_sync.ANSWER_SECONDS_MAX", 0.05)

    async def deposit_while_busy() -> None:
        is_busy, is_locked = threading.Event(), threading.Event()
        busy = asyncio.ensure_future(sync_to_async(lambda: (is_busy.set(), is_locked.wait(SECONDS_MAX)))())
        await asyncio.to_thread(is_busy.wait, SECONDS_MAX)
        async with svc.lock(name):
            is_locked.set()
            await busy
            await sync_to_async(add_one)(account)

    with transaction.atomic(), pytest.raises(SessionLostError, match="cannot last until the commit"):
        async_to_sync(deposit_while_busy)()
    async_to_sync(deposit_while_busy)()
    assert balance_of(account) == 1


@pytest.fixture(scope="module")
def _functions() -> None:
    with connection.cursor() as cursor:
        update = "UPDATE accounts SET balance = balance + 1 WHERE name = $1"
        cursor.execute(f"CREATE FUNCTION add_to(text) RETURNS void LANGUAGE sql AS '{update}'")
        cursor.execute("CREATE FUNCTION twice(int) RETURNS int STABLE LANGUAGE sql AS 'SELECT 2 * $1'")


def copy_in(cursor, account: str) -> None:
    with cursor.copy("COPY accounts FROM STDIN") as copy:
        copy.write_row((f"{account}-copy", 0))


def copy_out(cursor, _: str) -> None:
    with cursor.copy("COPY accounts TO STDOUT") as copy:
        assert list(copy)


WRITES = {
    "after SET": lambda cursor, _: cursor.execute("SET LOCAL lock_timeout = '2s'; DELETE FROM accounts WHERE false"),
    "function": lambda cursor, account: cursor.execute("SELECT add_to(%s)", [account]),
    "function of rows": lambda cursor, one: cursor.execute(
        'SELECT "add_to"(name) FROM accounts WHERE name = %s', [one]
    ),
    "callproc": lambda cursor, account: cursor.callproc("add_to", [account]),
    "copy": copy_in,
}
READS = {
    "stable function": lambda cursor, _: cursor.execute("SELECT twice(1), random(), count(*) FROM accounts"),
    "comment": lambda cursor, _: cursor.execute("/* add_to(1); UPDATE */ WITH one AS (SELECT ';x') SELECT * FROM one"),
    "copy out": copy_out,
}


@pytest.mark.usefixtures("_functions")
@pytest.mark.parametrize("is_debugged", [False, True])
@pytest.mark.parametrize("kind", WRITES | READS)
def test_only_a_write_keeps_the_lock_however_it_is_sent(account, name, kind, is_debugged, monkeypatch):
    monkeypatch.setattr(connections["default"], "force_debug_cursor", is_debugged)
    with connection.cursor() as cursor, transaction.atomic():
        with svc.lock(name):
            (WRITES | READS)[kind](cursor, account)
        assert keys_of(name) == (kind in WRITES)


def test_question_about_a_function_is_not_among_the_applications_queries(account, name):
    with transaction.atomic(), svc.lock(name), CaptureQueriesContext(connections["default"]) as queries:
        connection.cursor().execute("SELECT cbrt(8)")
    assert len(queries) == 1


@pytest.mark.parametrize(
    ("body", "keys"), [("STABLE LANGUAGE sql AS 'SELECT 1'", 0), ("LANGUAGE sql AS 'SELECT 1'", 1)]
)
def test_question_about_a_function_does_not_break_set_transaction(account, name, body, keys):
    cursor = connection.cursor()
    cursor.execute(f"CREATE FUNCTION f{account}() RETURNS int {body}")
    with transaction.atomic():
        with svc.lock(name):
            cursor.execute(f"SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; SELECT f{account}()")
        assert keys_of(name) == keys
        assert cursor.execute("SHOW transaction_isolation").fetchone() == ("serializable",)


def test_function_that_is_not_committed_yet_keeps_the_lock(account, name):
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(f"CREATE FUNCTION f{account}() RETURNS int LANGUAGE sql AS 'SELECT 1'")
        with svc.lock(name):
            cursor.execute(f"SELECT f{account}()")
        assert keys_of(name) == 1


def test_work_of_the_hooks_does_not_grow_with_the_open_locks_of_a_transaction(account, name):
    def lock_and_write(stack: ExitStack, number: int) -> None:
        stack.enter_context(sync.Lock(kv, f"{name}/{number}", ttl=600))
        add_one(account)

    def lines(count: int) -> int:
        with transaction.atomic(), ExitStack() as stack:
            for number in range(count):
                lock_and_write(stack, number)
            with lines_run("recipes/locks/sql", on_loop=background_loop()) as counted, ExitStack() as last:
                lock_and_write(last, count)
        return counted.total

    assert lines(40) < 1.2 * lines(2)


@pytest.mark.parametrize("way", ["text", "driver", "text, and writes again"])
def test_block_whose_write_is_committed_without_django_may_end(account, name, way):
    expected = pytest.raises(RuntimeError, match="ended before the commit") if "again" in way else nullcontext()
    with expected, ExitStack() as stack, svc.lock(name):
        stack.enter_context(transaction.atomic())
        add_one(account)
        if way == "driver":
            connection.connection.commit()
        else:
            connection.cursor().execute("COMMIT")
        (add_one if "again" in way else balance_of)(account)
    assert balance_of(account) == 1


def test_connection_that_another_thread_has_opened_before_the_hooks_is_watched(account):
    program = f"""
import asyncio, django, pytest, recipes
from concurrent.futures import ThreadPoolExecutor
from django.conf import settings

lock = recipes.Lock(recipes.Client.from_env(), "locks/{account}")
settings.configure(DATABASES={{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}}})
django.setup()
from django.db import connection, transaction

def write():
    transaction.set_autocommit(False)
    connection.cursor().execute("INSERT INTO log VALUES (1)")

async def main():
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    await asyncio.to_thread(lambda: connection.cursor().execute("CREATE TABLE log (n)"))
    with pytest.raises(RuntimeError, match="ended before the commit"):
        async with lock:
            await asyncio.to_thread(write)

asyncio.run(main())
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.fixture
def _manual_commits(account) -> Iterator[None]:
    transaction.set_autocommit(False)
    yield
    transaction.rollback()
    transaction.set_autocommit(True)


@pytest.mark.usefixtures("_manual_commits")
@pytest.mark.parametrize("writes_again", [False, True])
def test_lock_lasts_until_the_manual_commit_of_its_last_write(account, name, writes_again):
    with svc.lock(name):
        add_one(account)
        transaction.commit()
        if writes_again:
            add_one(account)
    assert keys_of(name) == writes_again
    transaction.commit()
    assert keys_of(name) == 0


def test_lock_that_is_older_than_the_transaction_must_not_end_before_it(account, name):
    with pytest.raises(RuntimeError, match="ended before the commit"), ExitStack() as stack, svc.lock(name):
        stack.enter_context(transaction.atomic())
        add_one(account)
    assert balance_of(account) == 0


async def deposit_under_async_class(account: str, work: Callable[[str], object] = add_one) -> None:
    async with recipes.Client.from_env() as client, recipes.Lock(client, f"locks/accounts/{account}"):
        await sync_to_async(work)(account)


def test_async_lock_class_must_not_end_before_the_commit_of_its_write(account):
    with pytest.raises(RuntimeError, match="ended before the commit"), transaction.atomic():
        async_to_sync(deposit_under_async_class)(account)
    with transaction.atomic():
        async_to_sync(deposit_under_async_class)(account, balance_of)
    async_to_sync(deposit_under_async_class)(account)
    async_to_sync(deposit_under_async_class)(account, transaction.atomic(add_one))
    assert balance_of(account) == 2


def test_async_lock_class_can_write_in_a_test_case(account):
    atomics = TestCase._enter_atomics()
    try:
        async_to_sync(deposit_under_async_class)(account, transaction.atomic(add_one))
        assert balance_of(account) == 1
    finally:
        TestCase._rollback_atomics(atomics)


def lose(held) -> None:
    kv.delete(held.key)
    assert held.lost.wait(SECONDS_MAX)


@pytest.mark.usefixtures("_functions")
@pytest.mark.parametrize("kind", WRITES)
def test_lost_block_cannot_write_but_can_read(account, name, kind):
    with pytest.raises(SessionLostError, match="cannot write"), svc.lock(name) as held, connection.cursor() as cursor:
        lose(held)
        seen = balance_of(account)
        WRITES[kind](cursor, account)
    assert seen == balance_of(account) == 0


@pytest.mark.parametrize("hold", [svc.lock, lambda name: sync.Election(kv, name).lead()])
def test_lost_block_cannot_commit(account, name, hold):
    with pytest.raises(SessionLostError, match="cannot write"), hold(name) as held, transaction.atomic():
        add_one(account)
        lose(held)
    assert (balance_of(account), transaction.get_autocommit()) == (0, True)


@pytest.mark.parametrize(("error", "balance"), [(ValueError, 1), (ObjectDoesNotExist, 0)])
def test_lost_block_can_record_a_failure_but_cannot_create_a_missing_row(account, name, error, balance):
    with pytest.raises(SessionLostError), svc.lock(name) as held:
        lose(held)
        try:
            raise error
        except error:
            transaction.atomic(add_one)(account)
    assert balance_of(account) == balance


def test_fence_needs_its_table_and_a_transaction_and_rejects_an_earlier_token(account, name):
    with pytest.raises(MissingTableError, match="migrate"), svc.lock(name) as held, transaction.atomic():
        fence(held)
    call_command("migrate", verbosity=0)
    call_command("makemigrations", "kvserver_fence", check=True, dry_run=True, verbosity=0)
    with svc.lock(name) as held:
        with pytest.raises(RuntimeError, match="needs a transaction"):
            fence(held)
        for _ in range(2):
            with transaction.atomic("other"):
                fence(held, using="other")
        connection.cursor().execute("UPDATE kvserver_fence SET token = token + 1")
        with pytest.raises(SessionLostError, match="a later holder"), transaction.atomic():
            fence(held)

    # The kept key of a longer name stands in for this lock, which still has to use its own row.
    connection.cursor().execute("UPDATE kvserver_fence SET token = token + 1000")
    with pytest.raises(SessionLostError, match="a later holder"), transaction.atomic():
        with svc.lock(f"{name}/lines/2"):
            add_one(account)
        with svc.lock(name) as held:
            fence(held)


def test_lock_timeout_of_the_database_at_the_fence_is_a_busy_lock(account, name):
    call_command("migrate", verbosity=0)
    limit = "PRAGMA busy_timeout = 1" if connection.vendor == "sqlite" else "SET lock_timeout = '1ms'"
    with svc.lock(name) as held, closing(connections["other"]), transaction.atomic():
        fence(held)
        connections["other"].cursor().execute(limit)
        with pytest.raises(AcquireTimeoutError, match="lock timeout") as raised, transaction.atomic("other"):
            fence(held, using="other")
    assert isinstance(raised.value.__cause__, OperationalError)


@pytest.fixture
def sqlite(tmp_path) -> Iterator[str]:
    options = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "db", "OPTIONS": {"timeout": 600}}
    connections.settings["sqlite"] = connections.settings["other"] | options
    connections["sqlite"].cursor().execute("CREATE TABLE accounts AS SELECT 'ada' AS name, 0 AS balance")
    yield "sqlite"
    connections["sqlite"].close()
    del connections["sqlite"], connections.settings["sqlite"]


def test_waiter_that_has_read_does_not_fail_the_commit_on_sqlite(name, sqlite, start):
    def show() -> int:
        with transaction.atomic(sqlite):
            balance_of("ada", sqlite)
            with svc.lock(name):
                return balance_of("ada", sqlite)

    def show_without_transaction() -> int:
        with svc.lock(name):
            return balance_of("ada", sqlite)

    with transaction.atomic(sqlite):
        with svc.lock(name):
            add_one("ada", sqlite)
        reader = start(show)
        until(lambda: keys_of(name) == 2)
        next_holder = start(show_without_transaction)
        until(lambda: keys_of(name) == 3)
    assert (reader.result(SECONDS_MAX), next_holder.result(SECONDS_MAX)) == (0, 1)
    assert connections[sqlite].cursor().execute("PRAGMA busy_timeout").fetchone() == (600_000,)


def test_resuming_autocommit_on_sqlite_commits_and_releases_the_lock(name, sqlite):
    transaction.set_autocommit(False, sqlite)
    with svc.lock(name):
        add_one("ada", sqlite)
    assert keys_of(name) == 1
    transaction.set_autocommit(True, sqlite)
    assert (keys_of(name), balance_of("ada", sqlite)) == (0, 1)


def test_connection_that_is_older_than_the_hooks_is_watched_too(account, name, start):
    def write_after_loss() -> None:
        balance_of(account)
        connection.execute_wrappers.clear()
        with svc.lock(name) as held:
            lose(held)
            add_one(account)

    with pytest.raises(SessionLostError, match="cannot write"):
        start(write_after_loss).result(SECONDS_MAX)


def test_lock_without_a_block_is_kept_on_a_connection_that_is_older_than_the_hooks(name, sqlite):
    connections[sqlite].execute_wrappers.clear()
    with transaction.atomic(sqlite):
        with acquired(sync.Lock(kv, name)):
            add_one("ada", sqlite)
        assert keys_of(name) == 1
    assert not hooks_of(connections[sqlite]).is_needed


def test_hooks_are_added_once_and_leave_the_applications_wrappers_to_their_blocks(name, sqlite):
    def wrapper(run, *arguments):
        return run(*arguments)

    database = connections[sqlite]
    database.execute_wrappers.clear()
    with database.execute_wrapper(wrapper), database.execute_wrapper(wrapper):
        for _ in range(2):
            with svc.lock(name):
                balance_of("ada", sqlite)
    assert [one is wrapper for one in database.execute_wrappers] == [False]


def test_thread_that_has_read_for_an_async_holder_cannot_write_after_its_cancellation(account, name):
    has_read, may_write = threading.Event(), threading.Event()

    def work() -> None:
        with closing(connections["default"]):
            balance_of(account)
            has_read.set()
            may_write.wait(SECONDS_MAX)
            with pytest.raises(SessionLostError, match="cannot write"):
                add_one(account)

    async def hold() -> None:
        async with recipes.Client.from_env() as client, recipes.Lock(client, name) as held:
            working = asyncio.create_task(asyncio.to_thread(work))
            try:
                await eventually(has_read.is_set)
                await client.delete(held.key)
                await asyncio.Event().wait()
            finally:
                may_write.set()
                await working

    with pytest.raises(SessionLostError, match="deleted its key"):
        asyncio.run(hold())


@pytest.mark.parametrize("has_committed", [False, True])
def test_lost_block_can_switch_autocommit_if_it_has_nothing_to_commit(name, sqlite, has_committed):
    with pytest.raises(SessionLostError, match="deleted its key") as raised, svc.lock(name) as held:
        balance_of("ada", sqlite)
        if has_committed:
            transaction.atomic(sqlite)(add_one)("ada", sqlite)
        lose(held)
        for autocommit in (False, True):
            transaction.set_autocommit(autocommit, sqlite)
    assert "cannot write" not in str(raised.value)
    assert transaction.get_autocommit(sqlite)


def test_lost_block_gets_djangos_error_for_a_read_on_a_closed_connection(name, sqlite):
    cursor = connections[sqlite].cursor()
    connections[sqlite].close()
    with pytest.raises(ProgrammingError, match="closed"), svc.lock(name) as held:
        lose(held)
        cursor.execute("SELECT 1")


def test_commit_on_sqlite_that_keeps_no_lock_fails_as_usual_if_a_reader_blocks_it(name, sqlite):
    connections[sqlite].cursor().execute("PRAGMA busy_timeout = 0")
    with closing(sqlite3.connect(connections[sqlite].settings_dict["NAME"])) as reader:
        reader.execute("BEGIN").execute("SELECT * FROM accounts")
        with pytest.raises(OperationalError, match="locked"), svc.lock(name), transaction.atomic(sqlite):
            add_one("ada", sqlite)
    assert (balance_of("ada", sqlite), transaction.get_autocommit(sqlite)) == (0, True)


@pytest.fixture
def driver_cursor(sqlite) -> Mock:
    """The cursor of a database that has stored procedures and COPY. It replaces those of the alias ``sqlite``."""
    database, cursor = connections[sqlite], Mock()
    database.vendor = "other"
    database.create_cursor = lambda _name: cursor
    database.execute_wrappers.clear()
    return cursor


CURSOR_CALLS = {
    "procedure": (lambda cursor: cursor.callproc("save"), True),
    "copy in": (lambda cursor: cursor.copy("COPY a FROM STDIN WHERE b = %s", ["to stdout"]), True),
    "copy out": (lambda cursor: cursor.copy("COPY a TO STDOUT"), False),
    "copy out by keyword": (lambda cursor: cursor.copy_expert(sql="COPY a TO STDOUT"), False),
}


@pytest.mark.parametrize("is_debugged", [False, True])
@pytest.mark.parametrize("kind", CURSOR_CALLS)
def test_cursor_method_reaches_the_driver_and_keeps_the_lock_if_it_writes(
    name, sqlite, driver_cursor, kind, is_debugged
):
    call, is_write = CURSOR_CALLS[kind]
    connections[sqlite].force_debug_cursor = is_debugged
    transaction.set_autocommit(False, sqlite)
    with svc.lock(name):
        call(connections[sqlite].cursor())
    assert (len(driver_cursor.method_calls), keys_of(name)) == (1, is_write)
    transaction.rollback(sqlite)


def test_fence_passes_on_a_database_error_other_than_a_missing_table(name, sqlite):
    connections[sqlite].cursor().execute("CREATE TABLE kvserver_fence (id text PRIMARY KEY)")
    with pytest.raises(DatabaseError, match="token"), svc.lock(name) as held, transaction.atomic(sqlite):
        fence(held, using=sqlite)
