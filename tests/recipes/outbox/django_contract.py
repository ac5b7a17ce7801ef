"""The tests that test_django.py runs, on the database in ``DATABASE_URL``."""

from __future__ import annotations

import asyncio
import io
import os
import secrets
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta

import django
import pytest
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import connections, transaction
from django.db.migrations import Migration, RunPython
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.loader import MigrationLoader
from django.db.models import F
from django.db.models.signals import post_delete, post_save
from django.test import override_settings
from django.test.utils import CaptureQueriesContext
from sqlalchemy import make_url

from recipes.errors import RecipeError, SessionLostError
from recipes.integrations._outbox import kept_rows, ownership
from recipes.integrations._outbox.tables import DatabaseError, MissingTableError, Replacement
from recipes.integrations.django.backend import worker_service
from recipes.integrations.django.fence import fence
from recipes.integrations.django.outbox import Inbox, Outbox
from recipes.integrations.django.outbox._tables import OutboxTables, database_of
from recipes.integrations.django.tasks_api import TaskResultDoesNotExist, backends, base, signals
from recipes.sync import Delivery, Job, Queue, Service, Topic
from tests.recipes.outbox.table_hooks import ARCHIVE_BY_RULE, RAISE_AT_EVERY_WRITE
from tests.support.processes import refusing_port
from tests.support.waiting import until

APP = "recipes.integrations.django.outbox"
BACKEND = "recipes.integrations.django.TaskBackend"


def database() -> dict[str, object]:
    url = make_url(os.environ["DATABASE_URL"])
    kind = url.get_backend_name()
    if kind == "sqlite":
        options = {"transaction_mode": "IMMEDIATE", "timeout": 60}
        return {"ENGINE": "django.db.backends.sqlite3", "NAME": url.database, "OPTIONS": options}
    if kind == "mariadb":
        import pymysql

        pymysql.install_as_MySQLdb()
    engine = "django.db.backends.mysql" if kind == "mariadb" else "django.db.backends.postgresql"
    # The relay must not inherit this isolation level, with which it would see uncommitted rows.
    options = {"isolation_level": "read uncommitted"} if kind == "mariadb" else {}
    address = {"NAME": url.database, "USER": url.username, "HOST": url.host, "PORT": url.port}
    return {"ENGINE": engine, "OPTIONS": options, **address}


settings.configure(
    INSTALLED_APPS=["recipes.integrations.django", "recipes.integrations.django.fence", APP],
    TASKS={"default": {"BACKEND": BACKEND, "OPTIONS": {"outbox": True}}},
    DATABASES={"default": database(), "unmigrated": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
)
django.setup()
call_command("migrate", verbosity=0)


@base.task
def double(number: int) -> int:
    return 2 * number


def rows() -> int:
    return django.apps.apps.get_model("kvserver_outbox", "OutboxRow").objects.count()


@pytest.fixture(autouse=True)
def _kept_rows(monkeypatch) -> None:
    """The store stands for a real one, whose relay keeps rows."""
    monkeypatch.setattr(kept_rows, "is_temporary", lambda port: False)


@pytest.fixture
def svc() -> Iterator[Service]:
    service = Service("shop", namespace=f"{secrets.token_hex(8)}/", ttl=60)
    yield service
    service.stop()


@contextmanager
def configured(**options: object) -> Iterator[None]:
    options = {"outbox": True, "ttl": 60, **options}
    with override_settings(TASKS={"default": {"BACKEND": BACKEND, "QUEUES": ["default", "mail"], "OPTIONS": options}}):
        yield


@contextmanager
def worker(queue: str) -> Iterator[None]:
    service = worker_service(backends["default"], [queue], 1)
    thread = threading.Thread(target=service.serve, kwargs={"pools": [queue]})
    thread.start()
    try:
        until(lambda: service.health().started)
        yield
    finally:
        service.stop()
        thread.join()


def test_migration_matches_the_models_and_the_task_app_has_none():
    call_command("makemigrations", check=True, dry_run=True, stdout=io.StringIO())
    migrations = sorted(MigrationLoader(None).disk_migrations)
    assert migrations == [("kvserver_fence", "0001_initial"), ("kvserver_outbox", "0001_initial")]


def test_committed_events_and_jobs_take_effect_once_without_model_signals(svc):
    outbox, inbox = Outbox(svc), Inbox(svc)
    claims, sent = [], []
    for signal in (post_save, post_delete):
        signal.connect(lambda sender, **_: sent.append(sender), weak=False)

    @svc.task
    def ship(job: Job, order: str) -> None:
        with transaction.atomic():
            claims.append((f"ship {order}", inbox.claim(job), inbox.claim(job)))

    @svc.subscribe("orders", retry_delay=0)
    def record(order: str, delivery: Delivery) -> None:
        with pytest.raises(RuntimeError, match="atomic"):
            inbox.claim(delivery)
        with transaction.atomic():
            claims.append((order, inbox.claim(delivery)))
            outbox.enqueue(ship, order)
            if not delivery.tries:
                raise ConnectionError("before the commit")

    with transaction.atomic():
        outbox.publish("orders", "1", key=1)
        with suppress(KeyError), transaction.atomic():
            outbox.publish("orders", "rolled back", key=1)
            raise KeyError
    svc.start()
    until(lambda: len(claims) == 3 and not rows())
    assert (claims, sent) == ([("1", True), ("1", True), ("ship 1", True, False)], [])


def test_wiped_store_gets_the_table_after_a_handover(svc, monkeypatch):
    monkeypatch.setattr(ownership, "is_temporary", lambda port: False)
    outbox = Outbox(svc)
    with svc:
        outbox.publish("orders", "1")
        until(lambda: not rows())
    svc.client.delete("outboxes/", prefix=True)
    outbox.publish("orders", "2")
    svc.start()
    until(lambda: [problem.kind for problem in svc.health().problems] == ["outbox_has_other_store"])
    assert rows() == 1
    with connections["default"].cursor() as cursor:
        cursor.execute("DELETE FROM kvserver_outbox_id WHERE slot < 0")
    until(lambda: not rows())


def test_rows_that_the_store_lacks_are_relayed_again_until_they_expire(svc):
    outbox = Outbox(svc, keep=3600)
    with svc:
        ids = [outbox.publish("orders", "1", key=1), outbox.publish("orders", "2", key=1, id="order-2")]
        until(lambda: not rows())
    for prefix in ("topics", "outboxes/"):
        svc.client.delete(prefix, prefix=True)
    topic = Topic(svc.client, "orders")
    with svc:
        until(lambda: len(topic.messages()) == 2 and not rows())
    assert [message.publish_id for message in topic.messages()] == [ids[0], "order-2"]

    with_kept = django.apps.apps.get_model("kvserver_outbox", "OutboxRow")._base_manager
    assert with_kept.update(created_ms=F("created_ms") - 3_600_000)
    svc.start()
    until(lambda: not with_kept.exists())


@pytest.mark.parametrize(("options", "kept"), [({}, 1), ({"keep_outbox": 0}, 0)])
def test_backend_keeps_relayed_rows_unless_its_option_is_zero(options, kept):
    with_kept = django.apps.apps.get_model("kvserver_outbox", "OutboxRow")._base_manager
    with_kept.all().delete()
    with configured(**options), worker("default"):
        double.enqueue(1)
        until(lambda: not rows())
    assert with_kept.count() == kept


def test_handler_that_fails_before_and_after_its_commit_takes_effect_once(svc):
    outbox, inbox = Outbox(svc), Inbox(svc)
    claims = []
    with connections["default"].cursor() as cursor:
        cursor.execute("CREATE TABLE accounts (id INTEGER)")

    @svc.subscribe("orders", retry_delay=0)
    def open_account(order: str, delivery: Delivery) -> None:
        attempt = len(claims) + 1
        with transaction.atomic(), connections["default"].cursor() as cursor:
            if is_first := inbox.claim(delivery):
                cursor.execute("INSERT INTO accounts VALUES (%s)", [attempt])
                for step in ("opened", "verified", "funded"):
                    outbox.publish("accounts", f"{step} {attempt}", key=1)
            if attempt == 1:
                claims.append(is_first)
                raise ConnectionError("before the commit")
        claims.append(is_first)
        if attempt == 2:
            raise ConnectionError("after the commit")

    outbox.publish("orders", "x")
    svc.start()
    until(lambda: len(claims) == 3 and not rows())
    assert claims == [True, True, False]
    stored = [message.text for message in Topic(svc.client, "accounts").messages()]
    assert stored == ["opened 2", "verified 2", "funded 2"]
    with connections["default"].cursor() as cursor:
        cursor.execute("SELECT id FROM accounts")
        assert list(cursor.fetchall()) == [(2,)]


def test_delay_counts_from_the_call_on_the_clock_of_the_database(svc):
    outbox = Outbox(svc)
    task = svc.task(name="mail")(lambda: None)
    job_id = outbox.enqueue(task.options(delay=timedelta(hours=3)))
    django.apps.apps.get_model("kvserver_outbox", "OutboxRow").objects.update(created_ms=F("created_ms") - 3_600_000)
    svc.start()
    until(lambda: rows() == 0)
    assert abs(task.status(job_id).due_at - datetime.now(UTC) - timedelta(hours=2)) < timedelta(minutes=5)


@pytest.mark.parametrize(
    ("options", "later_outcomes", "effective_attempt"),
    [({"strict": False}, [False, False], 2), ({}, ["the transaction was rolled back", True, False], 3)],
)
def test_job_that_is_nacked_in_its_transaction_takes_effect_once(svc, options, later_outcomes, effective_attempt):
    inbox = Inbox(svc, **options)
    outcomes = []
    with connections["default"].cursor() as cursor:
        cursor.execute("CREATE TABLE refunds (attempt INTEGER)")

    def refund(job: Job, cursor) -> None:
        # The first attempt rolls its write back to a savepoint, so its nack has only the inbox claim to undo.
        if job.tries == 1:
            with suppress(KeyError), transaction.atomic():
                cursor.execute("INSERT INTO refunds VALUES (1)")
                raise KeyError
        else:
            cursor.execute("INSERT INTO refunds VALUES (%s)", [job.tries])
        if job.tries < 3:
            job.nack()

    queue = Queue(svc.client, "refunds", max_tries=5)
    queue.put("x")
    with queue.consumer(ttl=60) as consumer:
        for _ in range(4):
            job = consumer.claim()
            try:
                with transaction.atomic(), connections["default"].cursor() as cursor:
                    outcomes.append(inbox.claim(job))
                    if outcomes[-1]:
                        refund(job, cursor)
            except RuntimeError as error:
                outcomes.append(str(error).partition(",")[0])
            if job.tries == 3:
                job.nack()
    assert outcomes == [True, True, *later_outcomes]
    with connections["default"].cursor() as cursor:
        cursor.execute("SELECT attempt FROM refunds")
        assert list(cursor.fetchall()) == [(effective_attempt,)]
        cursor.execute("DROP TABLE refunds")


@pytest.mark.parametrize("ending", ["rollback", "close"])
def test_nack_after_an_aborted_transaction_does_not_affect_the_next_one(svc, ending):
    outbox, inbox = Outbox(svc), Inbox(svc)
    queue = Queue(svc.client, "refunds")
    queue.put("x")
    with queue.consumer(ttl=60) as consumer:
        job = consumer.claim()
        with transaction.atomic():
            assert inbox.claim(job)
            outbox.publish("orders", "aborted")
            connections["default"].close() if ending == "close" else transaction.set_rollback(True)
        job.nack()
        with transaction.atomic():
            assert inbox.claim(consumer.claim())


def test_row_that_commits_after_later_ones_is_not_skipped_and_delays_none(svc):
    if connections["default"].vendor == "sqlite":
        pytest.skip("SQLite has one writer")
    outbox = Outbox(svc)

    def publish_others() -> None:
        with transaction.atomic():
            for _ in range(30):
                outbox.publish("orders", "quick")
        connections.close_all()

    def stored() -> list[str]:
        return [message.text for message in Topic(svc.client, "orders").messages()]

    svc.start()
    with transaction.atomic():
        outbox.publish("orders", "slow")
        other = threading.Thread(target=publish_others)
        other.start()
        other.join()
        until(lambda: len(stored()) >= 30)
    until(lambda: not rows())
    assert stored() == ["quick"] * 30 + ["slow"]


def test_backlog_is_measured_and_expired_claims_are_deleted(svc):
    outbox, inbox = Outbox(svc), Inbox(svc)
    for _ in range(3):
        outbox.publish("orders", "x")
    assert (outbox._tables.count(None), outbox._tables.count(2)) == (3, 2)
    svc.start()
    until(lambda: outbox._tables.oldest() is None)
    with transaction.atomic():
        assert all(inbox._table.insert({"id": str(time), "expires_ms": time}) for time in (1, 2, 3))
    assert [inbox._table.delete_expired(3, 500) for _ in range(2)] == [2, 0]


def test_missing_table_or_app_is_explained(svc):
    outbox = Outbox(svc, using="unmigrated")
    with pytest.raises(RecipeError, match="migrate kvserver_outbox --database unmigrated"):
        outbox.publish("orders", "1")
    with override_settings(INSTALLED_APPS=["recipes.integrations.django"]):
        with pytest.raises(ImproperlyConfigured, match="INSTALLED_APPS"):
            outbox.publish("orders", "1")
        with configured(name="without-app"), pytest.raises(ImproperlyConfigured, match="INSTALLED_APPS"):
            backends["default"]


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"outbox": "absent"}, "an alias in DATABASES"),
        ({"on_commit": False}, "remove on_commit"),
        ({"keep_outbox": -1}, "keep_outbox"),
    ],
)
def test_contradictory_options_are_refused(options, text):
    with configured(**options), pytest.raises(ImproperlyConfigured, match=text):
        backends["default"]


def test_job_that_commits_during_an_outage_is_ready_and_then_runs():
    namespace = f"{secrets.token_hex(8)}/"
    announced = []
    signals.task_enqueued.connect(lambda task_result, **_: announced.append(task_result.id), weak=False)
    with configured(namespace=namespace, endpoints=f"127.0.0.1:{refusing_port()}"):
        with transaction.atomic():
            result = double.using(queue_name="mail", priority=5).enqueue(21)
            with suppress(KeyError), transaction.atomic():
                dropped = double.enqueue(1)
                raise KeyError
            assert announced == []
        assert announced == [result.id]
        waiting = double.get_result(result.id)
        assert (waiting.status, waiting.args, waiting.task.priority) == ("READY", [21], 5)
        assert waiting.enqueued_at == result.enqueued_at
    with configured(namespace=namespace), worker("mail"):
        until(lambda: result.refresh() or result.is_finished)
        assert result.return_value == 42
        with pytest.raises(TaskResultDoesNotExist):
            double.get_result(dropped.id)


def test_oversized_job_is_rejected_before_the_commit():
    with transaction.atomic(), pytest.raises(ValueError, match="the limit is"):
        double.enqueue("x" * 2_000_000)
    assert not rows()


def test_transaction_on_another_database_is_warned_of(svc, caplog):
    outbox = Outbox(svc)
    with transaction.atomic("unmigrated"):
        outbox.publish("orders", "1")
    assert "whose rollback does not undo that" in caplog.text
    svc.start()
    until(lambda: not rows())


def test_data_migration_can_enqueue_with_the_dependency_that_the_error_names(svc):
    outbox = Outbox(svc)
    greet = svc.task(name="greet")(lambda: None)

    def migrate(*dependencies: tuple[str, str]) -> None:
        migration = Migration("0002_greet", "shop")
        migration.operations = [RunPython(lambda *_: (outbox.enqueue(greet), double.enqueue(1)))]
        executor = MigrationExecutor(connections["default"])
        executor.loader.graph.add_node(("shop", migration.name), migration)
        for dependency in dependencies:
            executor.loader.graph.add_dependency(migration, ("shop", migration.name), dependency)
        executor.migrate([("shop", migration.name)])

    call_command("migrate", "kvserver_outbox", "zero", verbosity=0)
    with pytest.raises(RecipeError, match=r"add \('kvserver_outbox', '0001_initial'\) to its dependencies"):
        migrate()
    migrate(("kvserver_outbox", "0001_initial"))
    assert rows() == 2
    django.apps.apps.get_model("kvserver_outbox", "OutboxRow").objects.all().delete()


@pytest.mark.parametrize("hook", [ARCHIVE_BY_RULE, RAISE_AT_EVERY_WRITE], ids=["rule", "trigger"])
def test_reads_of_the_relay_call_a_volatile_function_and_have_no_side_effects(hook):
    connection = connections["default"]
    if connection.vendor != "postgresql":
        pytest.skip("only PostgreSQL has rules and statement-level triggers")
    tables = OutboxTables("default")
    with transaction.atomic(), connection.cursor() as cursor, pytest.MonkeyPatch.context() as patch:
        # Disable commits, so that the rule or trigger is rolled back at the end of this test.
        patch.setattr(connection, "commit", lambda: None)
        cursor.execute(hook.format(table="kvserver_outbox"))
        with CaptureQueriesContext(connection) as queries:
            assert (tables.sizes(5, [], []), tables.rows([1]), tables.count(None)) == ([], [], 0)
        transaction.set_rollback(True)
    assert ["clock_timestamp()" in query["sql"] for query in queries] == [True] * 3


def test_failed_delete_removes_a_demoted_primary_from_the_pool(monkeypatch):
    if connections["default"].vendor != "postgresql":
        pytest.skip("only PostgreSQL has a pool")
    pytest.importorskip("psycopg_pool")
    pooled = {**connections.settings["default"], "OPTIONS": {"pool": {"min_size": 1, "max_size": 1}}}
    monkeypatch.setitem(connections.settings, "pooled", pooled)

    def call() -> None:
        asyncio.run(database_of("pooled").call(OutboxTables("pooled").delete, [(1, "absent")]))

    try:
        with connections["pooled"].cursor() as cursor:
            cursor.execute("SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY")
        connections["pooled"].close()
        with pytest.raises(DatabaseError, match="in a read-only transaction"):
            call()
        call()
    finally:
        asyncio.run(database_of("pooled").disconnect())
        connections["pooled"].close_pool()


def test_stop_closes_the_connection_of_the_relay(svc, monkeypatch):
    monkeypatch.setattr("recipes._runtime.event_loops.thread_pool.IDLE_SECONDS", 3600)
    monkeypatch.setattr("recipes.integrations._outbox.monitor.CHECK_SECONDS", 3600)
    count, used = OutboxTables.count, []

    def count_and_note(tables: OutboxTables, limit: int | None) -> int:
        used.append(connections["default"])
        return count(tables, limit)

    # The service calls count() when it stops, to report the rows that are left.
    monkeypatch.setattr(OutboxTables, "count", count_and_note)
    Outbox(svc)
    with svc:
        pass
    assert used[-1].connection is None


def test_table_without_transactions_is_warned_of(svc, caplog):
    if connections["default"].vendor != "mysql":
        pytest.skip("only MariaDB has storage engines")
    with connections["default"].cursor() as cursor:
        cursor.execute("ALTER TABLE kvserver_outbox ENGINE=MyISAM")
        Outbox(svc).publish("orders", "1")
        (warning,) = [message for message in caplog.messages if "storage engine MyISAM" in message]
        cursor.execute(warning.split("'")[-2])
        cursor.execute("DELETE FROM kvserver_outbox")


def test_new_tables_have_transactions_whatever_the_default_engine():
    if connections["default"].vendor != "mysql":
        pytest.skip("only MariaDB has storage engines")
    for label in ("kvserver_outbox", "kvserver_fence"):
        call_command("migrate", label, "zero", verbosity=0)
    with connections["default"].cursor() as cursor:
        cursor.execute("SET default_storage_engine = MyISAM")
        call_command("migrate", verbosity=0)
        cursor.execute("SET default_storage_engine = DEFAULT")
        cursor.execute("SHOW TABLE STATUS LIKE 'kvserver%'")
        assert [row[1] for row in cursor.fetchall()] == ["InnoDB"] * 4


@pytest.mark.parametrize("seqs", [[-5], [-5, 10**6]], ids=["kept", "kept and waiting"])
@pytest.mark.parametrize("command", ["loaddata", "sqlsequencereset"])
def test_new_row_follows_the_rows_of_a_copied_table(svc, tmp_path, seqs, command):
    every_row = django.apps.apps.get_model("kvserver_outbox", "OutboxRow")._base_manager
    every_row.all().delete()
    copied = every_row.bulk_create(every_row.model(seq=seq, payload=b"", size=0, created_ms=0) for seq in seqs)
    call_command("dumpdata", "kvserver_outbox.OutboxRow", "--all", output=tmp_path / "all.json", verbosity=0)
    call_command("migrate", "kvserver_outbox", "zero", verbosity=0)
    call_command("migrate", verbosity=0)
    if command == "loaddata":
        call_command(command, tmp_path / "all.json", verbosity=0)
    else:
        every_row.bulk_create(copied)
        if reset := call_command(command, "kvserver_outbox", no_color=True, stdout=io.StringIO()):
            with connections["default"].cursor() as cursor:
                cursor.execute(reset)
    row_id = Outbox(svc).publish("orders", "1")
    assert every_row.get(id=row_id).seq > max(0, *seqs)
    every_row.all().delete()


def test_search_path_to_a_copy_of_the_table_raises(svc):
    if connections["default"].vendor != "postgresql":
        pytest.skip("only PostgreSQL has a search_path")
    outbox = Outbox(svc)
    with connections["default"].cursor() as cursor:
        cursor.execute("CREATE SCHEMA acme; SET search_path TO acme, public")
        try:
            outbox.publish("orders", "before the tenant has a copy")
            cursor.execute("CREATE TABLE acme.kvserver_outbox (LIKE public.kvserver_outbox INCLUDING ALL)")
            with pytest.raises(RecipeError, match=r"table acme\.kvserver_outbox, which .* drop the tenants' copies"):
                outbox.publish("orders", "refused")
            assert rows() == 0
            cursor.execute("SET search_path TO public")
            outbox.publish("orders", "beside the copy")
            assert rows() == 2
        finally:
            cursor.execute("RESET search_path; DROP SCHEMA acme CASCADE; DELETE FROM kvserver_outbox")


def test_replace_reports_whether_the_rows_were_there(svc):
    Outbox(svc).publish("orders", "1")
    tables = OutboxTables("default")
    (row,) = tables.rows([tables.oldest().seq])
    change = Replacement([(row.seq, row.id)], [row])
    assert (tables.replace([change]), tables.rows([row.seq])) == (True, [row])
    tables.delete(change.old)
    assert (tables.replace([change]), rows()) == (False, 0)


@pytest.mark.parametrize("is_kept", [False, True])
def test_replacement_whose_seq_is_taken_goes_to_the_end_unless_it_is_a_kept_row(svc, is_kept):
    every_row = django.apps.apps.get_model("kvserver_outbox", "OutboxRow")._base_manager
    every_row.all().delete()
    outbox = Outbox(svc)
    for value in "12":
        outbox.publish("orders", value)
    tables = OutboxTables("default")
    first, second = tables.rows(list(every_row.order_by("seq").values_list("seq", flat=True)))
    taken = -5 if is_kept else second.seq
    every_row.filter(seq=second.seq).update(seq=taken)
    assert tables.replace([Replacement([(first.seq, first.id)], [first._replace(seq=taken)])])
    ids = list(every_row.order_by("seq").values_list("id", flat=True))
    every_row.all().delete()
    assert ids == ([second.id] if is_kept else [second.id, first.id])


def test_fence_stores_the_newest_token_and_rejects_an_earlier_one(svc):
    with connections["default"].cursor() as cursor:
        for _ in range(2):
            with svc.lock("locks/ledger") as held, transaction.atomic():
                fence(held)
            cursor.execute("SELECT token FROM kvserver_fence")
            assert list(cursor.fetchall()) == [(held.fencing_token,)]
        cursor.execute("UPDATE kvserver_fence SET token = token + 1000000")
    with svc.lock("locks/ledger") as held, pytest.raises(SessionLostError, match="later holder"), transaction.atomic():
        fence(held)


def test_atomic_without_autocommit_is_rolled_back_or_warned_of(svc, caplog):
    outbox = Outbox(svc)
    transaction.set_autocommit(False)
    try:
        with transaction.atomic():
            outbox.publish("orders", "1")
    finally:
        transaction.rollback()
        transaction.set_autocommit(True)
    is_sqlite = connections["default"].vendor == "sqlite"
    assert ("turn autocommit on" in caplog.text, rows()) == (is_sqlite, int(is_sqlite))
    django.apps.apps.get_model("kvserver_outbox", "OutboxRow").objects.all().delete()


def test_inbox_check_for_a_plan_finds_a_missing_table(svc: Service) -> None:
    Inbox(svc)
    Inbox(svc, using="unmigrated")
    migrated, unmigrated = svc._runtime.inbox_checks.values()
    asyncio.run(migrated())
    with pytest.raises(MissingTableError, match="kvserver_inbox does not exist"):
        asyncio.run(unmigrated())
