"""A relay whose reads go to a lagging replica sends each row once."""

from __future__ import annotations

from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from sqlalchemy import event

from recipes.integrations._outbox import transfer as transfer_module
from recipes.integrations._outbox.tables import DatabaseError
from recipes.integrations._outbox.transfer import REPLICA_WAIT_SECONDS, StaleReadError, SupersededError
from recipes.sync import Topic
from recipes.sync.bridge import run
from tests.support.waiting import until


class Replica:
    """Stands for a proxy that sends the reads of the outbox's rows to a copy of the table, while ``is_used``."""

    def __init__(self, *shops) -> None:
        self.is_used = True
        shops[0].execute("CREATE TABLE replica AS SELECT * FROM recipes_outbox")
        for shop in shops:
            event.listen(shop.engine, "before_cursor_execute", self._route, retval=True)

    def _route(self, _connection, _cursor, statement: str, parameters, *_):
        if self.is_used and statement.startswith("SELECT"):
            statement = statement.replace("FROM recipes_outbox ", "FROM replica AS recipes_outbox ")
        return statement, parameters


def received(shop, transfer, steps: int = 3) -> list[str]:
    """Take each step's messages out of the store, so that it cannot recognise a repeated one by its id."""
    messages = []
    for _ in range(steps):
        with suppress(SupersededError):
            run(transfer.step())
        messages += shop.stored()
        Topic(shop.svc.client, "events").trim(keep=0)
    return messages


def test_row_is_sent_once_by_a_relay_and_its_successor(open_shop, url):
    shop, successor = open_shop(url), open_shop(url)
    shop.publish_without_wakeup("1", "2", "3", key="a")
    replica = Replica(shop, successor)
    assert received(shop, shop.transfer()) == ["1", "2", "3"]
    transfer = successor.transfer()
    assert received(shop, transfer) == []
    shop.publish_without_wakeup("4", key="a")
    replica.is_used = False
    assert (received(shop, transfer), shop.kept_batches()) == (["4"], 2)


def test_read_from_a_replica_that_lags_by_several_batches_sends_nothing(shop):
    shop.publish_without_wakeup("1")
    replica = Replica(shop)
    transfer = shop.transfer()
    replica.is_used = False
    assert received(shop, transfer, 1) == ["1"]
    shop.publish_without_wakeup("2")
    assert received(shop, transfer, 1) == ["2"]
    replica.is_used = True
    assert received(shop, transfer) == received(shop, shop.transfer()) == []


def test_lasting_lag_is_a_problem_until_the_replica_catches_up(shop):
    shop.publish("1")
    replica = Replica(shop)
    shop.start_relay()
    assert "leads only to the primary" in shop.problem("outbox_relay_failing").remedy
    replica.is_used = False
    until(lambda: not shop.problems())
    assert shop.stored() == ["1"]


@pytest.mark.parametrize("may_insert", [True, False])
def test_rows_of_a_restored_database_are_sent_again_except_for_the_last_batch(
    open_shop, sqlite_url, monkeypatch, may_insert
):
    shop = open_shop(sqlite_url, keep=0)
    transfer = shop.transfer()
    shop.execute("CREATE TABLE backup AS SELECT * FROM recipes_outbox")
    for values in ("12", "3"):
        shop.publish_without_wakeup(*values, key="a")
        shop.execute("INSERT INTO backup SELECT * FROM recipes_outbox")
        assert received(shop, transfer, 1) == list(values)
    shop.execute("INSERT INTO recipes_outbox SELECT * FROM backup")

    def deny(_changes) -> None:
        raise DatabaseError("42501")

    if not may_insert:
        monkeypatch.setattr(shop.outbox._writer._tables, "replace", deny)
    assert (received(shop, transfer), shop.rows()) == (["1", "2"], 0)


def test_stale_row_is_not_sent_if_the_primary_cannot_be_asked(shop):
    shop.publish_without_wakeup("1")
    Replica(shop)
    transfer = shop.transfer()
    assert received(shop, transfer, 1) == ["1"]
    with shop.failing("DELETE"), pytest.raises(DatabaseError):
        run(transfer.step())
    assert received(shop, transfer) == []


def test_only_the_latest_rows_are_remembered(shop, monkeypatch):
    monkeypatch.setattr(transfer_module, "REMEMBERED_ROWS_MAX", 2)
    shop.publish_without_wakeup("1", "2", "3")
    rows = shop.outbox._writer._tables.rows([1, 2, 3])
    run(shop.transfer().step())
    assert shop.relay._retired.among([*rows, rows[2]._replace(id="another")]) == rows[1:]


def test_stale_read_gives_the_replica_time_to_catch_up_before_it_fails(shop, monkeypatch):
    shop.publish_without_wakeup("1")
    Replica(shop)
    transfer = shop.transfer()
    assert received(shop, transfer, 1) == ["1"]
    monkeypatch.setattr(transfer_module, "asyncio", SimpleNamespace(sleep=(sleep := AsyncMock())))
    with pytest.raises(StaleReadError):
        run(transfer.step())
    sleep.assert_awaited_once_with(REPLICA_WAIT_SECONDS)
