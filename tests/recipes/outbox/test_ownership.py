"""A table belongs to one store: what the relay of another store does, and how it is handed over."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator

import pytest
from sqlalchemy import create_engine, make_url, text

from recipes.errors import RecipeError
from recipes.integrations._outbox import monitor, ownership
from recipes.sync.bridge import run
from recipes.testing import EmbeddedNode, FaultProxy
from recipes.testing.plugin import kv_env, kv_service  # noqa: F401
from tests.support.clock import Clock
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("frequent_checks")]

OTHER_STORE = "outbox_has_other_store"


@pytest.fixture(scope="module")
def other_node() -> Iterator[EmbeddedNode]:
    with EmbeddedNode() as node:
        yield node


@pytest.fixture(autouse=True)
def _permanent_stores(monkeypatch, node, other_node) -> None:
    """These two nodes stand for real stores. Any other is a test's."""
    is_temporary = ownership.is_temporary
    permanent = {int(one.endpoint.rpartition(":")[2]) for one in (node, other_node)}
    monkeypatch.setattr(ownership, "is_temporary", lambda port: port not in permanent and is_temporary(port))
    monkeypatch.setattr(ownership, "FRESH_SECONDS", 3600)


def serve_once(shop) -> None:
    """Relay one row, and stop."""
    with shop.svc:
        shop.publish("first")
        shop.drained()


def age_record(shop, seconds: int = 4000) -> None:
    shop.execute(f"UPDATE recipes_outbox_id SET slot = slot - {seconds} WHERE slot > 1")


def id_rows(shop) -> list[tuple[int, str]]:
    with shop.engine.connect() as connection:
        return [tuple(row) for row in connection.execute(text("SELECT slot, id FROM recipes_outbox_id ORDER BY slot"))]


def warnings_with(caplog, words: str) -> list[str]:
    return [one.getMessage() for one in caplog.records if one.levelname == "WARNING" and words in one.getMessage()]


def test_other_store_takes_nothing_during_a_deploy(open_shop, url, other_node, monkeypatch):
    # Freeze the monitor's clock, so that a slow election is not reported as a problem.
    Clock().control(monkeypatch, monitor)
    production, laptop = open_shop(url), open_shop(url, endpoints=other_node.endpoint)
    serve_once(production)
    production.publish("second")
    with laptop.svc:
        laptop.problem(OTHER_STORE)
    assert (laptop.stored(), laptop.rows()) == ([], 1)

    successor = open_shop(url)
    successor.svc.start()
    assert (successor.drained(), successor.problems()) == (["first", "second"], [])
    # All identity rows must have the same id, because release 0.8.0 reads an arbitrary one of them.
    assert len({random_id for _, random_id in id_rows(production)}) == 1


@pytest.mark.parametrize("seconds", [4000, -4000], ids=["old", "clock was set back"])
def test_other_store_takes_nothing_however_old_the_record_is(open_shop, sqlite_url, other_node, seconds):
    production, laptop = open_shop(sqlite_url), open_shop(sqlite_url, endpoints=other_node.endpoint)
    serve_once(production)
    age_record(production, seconds)
    production.publish("second")
    with laptop.svc:
        laptop.problem(OTHER_STORE)
    assert (laptop.stored(), laptop.rows()) == ([], 1)


def test_old_store_is_refused_after_a_handover(open_shop, sqlite_url, other_node):
    old, new = open_shop(sqlite_url), open_shop(sqlite_url, endpoints=other_node.endpoint)
    serve_once(old)
    new.publish("second")
    new.svc.start()
    new.execute(new.problem(OTHER_STORE).remedy.partition("over with ")[2])
    assert new.drained() == ["second"]
    until(lambda: OTHER_STORE not in new.problems())
    old.svc.start()
    old.problem(OTHER_STORE)


@pytest.mark.processes
def test_wiped_embedded_store_keeps_its_table_but_another_directory_is_refused(open_shop, sqlite_url, tmp_path):
    shop, other = (open_shop(sqlite_url, endpoints=f"embedded:{tmp_path / name}") for name in ("data", "other"))
    try:
        serve_once(shop)
        for prefix in ("outboxes/", "topics"):
            shop.svc.client.delete(prefix, prefix=True)
        shop.publish("second")
        with other.svc:
            other.problem(OTHER_STORE)
        with shop.svc:
            assert shop.drained() == ["second"]
    finally:
        for one, name in ((shop, "data"), (other, "other")):
            one.close()
            command = ["-m", "recipes.ctl", f"--endpoints=embedded:{tmp_path / name}", "embedded", "stop"]
            subprocess.run([sys.executable, *command], check=True, capture_output=True)


def test_store_of_a_test_uses_a_table_whose_record_is_old(open_shop, sqlite_url, kv_service):  # noqa: F811
    development, tested = open_shop(sqlite_url), open_shop(sqlite_url)
    serve_once(development)
    age_record(development)
    record = id_rows(development)
    kv_service(tested.svc, workers=True)
    serve_once(tested)
    assert (id_rows(tested), tested.kept_batches()) == (record, 1)


def test_advised_statement_ends_the_wait_of_a_wiped_store(shop):
    serve_once(shop)
    shop.svc.client.delete("outboxes/", prefix=True)
    shop.publish("second")
    shop.svc.start()
    shop.execute(shop.problem(OTHER_STORE).remedy.partition("over with ")[2])
    assert shop.drained() == ["first", "second"]


@pytest.mark.parametrize("is_held", [False, True])
def test_paused_relay_moves_nothing_after_a_handover(open_shop, sqlite_url, other_node, is_held):
    old, new = open_shop(sqlite_url), open_shop(sqlite_url, endpoints=other_node.endpoint)
    serve_once(old)
    paused = old.transfer()
    old.execute("DELETE FROM recipes_outbox_id WHERE slot < 0")
    serve_once(new)
    old.publish("second")
    if is_held:
        (row,) = old.outbox._writer._tables.rows([3])
        paused.held.add(row, ValueError("rejected"))
    with pytest.raises(RecipeError, match="another store"):
        run(paused.step())
    assert (old.stored(), old.rows()) == (["first"], 1)


def test_idle_relay_renews_its_record_and_deletes_the_old_times(open_shop, url, monkeypatch):
    monkeypatch.setattr(ownership, "RENEWALS_PER_PERIOD", 1e9)
    shop = open_shop(url)
    serve_once(shop)
    for _ in range(3):
        age_record(shop)
        aged = max(id_rows(shop))
        with shop.svc:
            until(lambda aged=aged: max(id_rows(shop)) > aged)
    assert len(id_rows(shop)) <= 4

    shop.start_relay()
    for _ in range(2):
        shop.execute("DELETE FROM recipes_outbox_id WHERE slot > 1")
        until(lambda: max(id_rows(shop))[0] > 1)


def test_renewal_does_not_wait_for_a_serializable_writer(open_shop, mariadb, monkeypatch):
    monkeypatch.setattr(ownership, "RENEWALS_PER_PERIOD", 1e9)
    url = mariadb.create_database()
    shop, writer = open_shop(url), open_shop(create_engine(url, isolation_level="SERIALIZABLE"))
    serve_once(shop)
    age_record(shop)
    aged = max(id_rows(shop))
    with writer.begin() as session:
        writer.outbox.publish(session, "events", "uncommitted")
        shop.svc.start()
        until(lambda: aged not in id_rows(shop))


def test_namespaces_that_share_a_table_each_keep_their_record(open_shop, sqlite_url, namespace, other_node):
    namespaces = namespace, f"staging-{namespace}"
    for one in namespaces:
        shop = open_shop(sqlite_url, namespace=one)
        serve_once(shop)
        assert shop.stored() == ["first"]
        age_record(shop)
    for one in namespaces:
        laptop = open_shop(sqlite_url, namespace=one, endpoints=other_node.endpoint)
        with laptop.svc:
            laptop.problem(OTHER_STORE)


def test_user_who_may_not_write_the_record_relays_with_one_warning(open_shop, server_url, monkeypatch, caplog):
    monkeypatch.setattr(ownership, "RENEWALS_PER_PERIOD", 1e9)
    administrator = open_shop(server_url)
    user = f"user_{make_url(server_url).database}"
    is_postgresql = server_url.startswith("postgresql")
    account = user if is_postgresql else f"{user}@'127.0.0.1'"
    administrator.execute(f"CREATE USER {account}")
    administrator.execute(f"GRANT SELECT, DELETE ON recipes_outbox TO {account}")
    administrator.execute(f"GRANT SELECT, INSERT ON recipes_outbox_id TO {account}")
    shop = open_shop(make_url(server_url).set(username=user), creates_tables=False)
    shop.svc.start()
    for count in (1, 2):
        administrator.publish("x")
        assert len(shop.drained()) == count
    assert (len(warnings_with(caplog, "needs INSERT and DELETE")), len(id_rows(shop))) == (1, 1)
    assert (len(warnings_with(caplog, "cannot keep rows")), shop.kept_batches()) == (1, 0)

    shop.svc.stop()
    administrator.execute(f"GRANT DELETE ON recipes_outbox_id TO {account}")
    shop.svc.start()
    until(lambda: min(id_rows(shop))[0] < 0)


def test_harness_refuses_the_rows_of_a_real_store(open_shop, sqlite_url, kv_service):  # noqa: F811
    production, tested = open_shop(sqlite_url), open_shop(sqlite_url)
    serve_once(production)
    harness = kv_service(tested.svc)
    with tested.svc:
        harness.run_until_idle()
        production.publish("second")
        with pytest.raises(RecipeError, match="a database of its own"):
            harness.run_until_idle()
    assert production.rows() == 1


def test_store_of_a_test_leaves_no_record_for_the_next_test(open_shop, sqlite_url, kv_service):  # noqa: F811
    shop = open_shop(sqlite_url)
    kv_service(shop.svc, workers=True)
    serve_once(shop)
    assert [slot for slot, _ in id_rows(shop)] == [1]


@pytest.mark.processes
@pytest.mark.asyncio
async def test_child_process_recognises_the_store_of_a_test_and_its_proxy():
    def recognised(*endpoints: str) -> str:
        ports = [int(endpoint.rpartition(":")[2]) for endpoint in endpoints]
        module = "recipes.integrations._outbox.temporary_stores"
        code = f"from {module} import is_temporary; print(*map(is_temporary, {ports}))"
        return subprocess.check_output([sys.executable, "-c", code], text=True).strip()

    async with EmbeddedNode() as node, FaultProxy(node.endpoint) as proxy:
        endpoints = node.endpoint, proxy.endpoint
        assert recognised(*endpoints) == "True True"
    assert recognised(*endpoints) == "False False"
