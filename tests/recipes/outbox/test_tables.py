"""How background work calls a database, and what identifies a table."""

from __future__ import annotations

import asyncio
import gc
import os
import shutil
import sqlite3
import threading

import pytest

from recipes.integrations._outbox import tables
from recipes.integrations._outbox.tables import (
    Database,
    DatabaseError,
    MissingTableError,
    identity_of,
    is_missing_table,
)
from tests.support.waiting import SECONDS_MAX, eventually


class SlowDriver:
    """An async driver whose one operation runs when the test lets it. It raises ``error`` when it is interrupted."""

    def __init__(self, error: type[BaseException] = asyncio.CancelledError) -> None:
        self._error = error
        self.database = Database("slow", self._spawn)
        self.started = asyncio.Event()
        self.may_finish = asyncio.Event()
        self.was_interrupted = False

    async def _spawn(self, operation) -> None:
        self.started.set()
        try:
            await self.may_finish.wait()
        except asyncio.CancelledError:
            self.was_interrupted = True
            raise self._error from None
        operation()


def fail(error: Exception) -> None:
    raise error


@pytest.mark.asyncio
async def test_error_of_a_driver_loses_the_lines_that_may_contain_parameters():
    error = OSError("\nconnection refused\n[parameters: secret]")
    with pytest.raises(DatabaseError, match=r"^OSError: connection refused$") as raised:
        await Database("db").call(fail, error)
    assert raised.value.__cause__ is error
    with pytest.raises(MissingTableError):
        await Database("db").call(fail, MissingTableError("the table does not exist", "create it"))


@pytest.mark.asyncio
@pytest.mark.parametrize("error", [asyncio.CancelledError, ConnectionError])
async def test_timeout_interrupts_an_async_driver_and_drops_its_error(monkeypatch, error):
    monkeypatch.setattr(tables, "OPERATION_SECONDS_MAX", 0.001)
    unhandled = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: unhandled.append(context))
    driver = SlowDriver(error)
    with pytest.raises(DatabaseError, match="has not responded"):
        await driver.database.call(int)
    await eventually(lambda: driver.was_interrupted)
    await asyncio.sleep(0)
    # asyncio reports an exception that was never retrieved only when the task is garbage-collected.
    gc.collect(1)
    assert unhandled == []


@pytest.mark.asyncio
async def test_timeout_abandons_the_thread_of_a_blocking_driver(monkeypatch):
    monkeypatch.setattr(tables, "OPERATION_SECONDS_MAX", 0.001)
    may_finish = threading.Event()
    tasks = asyncio.all_tasks()
    try:
        with pytest.raises(DatabaseError, match="has not responded"):
            await Database("db").call(may_finish.wait)
        await eventually(lambda: asyncio.all_tasks() == tasks)
    finally:
        may_finish.set()


@pytest.mark.asyncio
async def test_cancelled_call_lets_its_operation_finish(monkeypatch):
    monkeypatch.setattr(tables, "CANCELLED_SECONDS", SECONDS_MAX)
    driver = SlowDriver()
    call = asyncio.create_task(driver.database.call(int))
    await driver.started.wait()
    call.cancel()
    for _ in range(10):
        await asyncio.sleep(0)
    assert not call.done()
    driver.may_finish.set()
    await asyncio.wait({call})
    assert (call.cancelled(), driver.was_interrupted) == (True, False)


@pytest.mark.asyncio
async def test_cancelled_call_interrupts_an_operation_that_does_not_finish(monkeypatch):
    monkeypatch.setattr(tables, "CANCELLED_SECONDS", 0.001)
    driver = SlowDriver()
    call = asyncio.create_task(driver.database.call(int))
    await driver.started.wait()
    call.cancel()
    await eventually(lambda: driver.was_interrupted)
    assert call.cancelled()


def test_identity_of_a_sqlite_file_is_independent_of_its_path(tmp_path):
    original, mounted, copy = (str(tmp_path / name) for name in ("original", "mounted", "copy"))
    sqlite3.connect(original).close()
    os.link(original, mounted)
    shutil.copy(original, copy)
    assert identity_of("1", "sqlite", original) == identity_of("1", "sqlite", mounted)
    assert identity_of("1", "sqlite", original) != identity_of("1", "sqlite", copy)
    assert identity_of("1", "sqlite", original) != identity_of("2", "sqlite", original)


def test_identity_uses_the_name_of_a_database_that_is_not_a_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    identity = identity_of("1", "postgresql", "shop")
    assert identity_of("1", "sqlite", "shop") == identity
    (tmp_path / "shop").mkdir()
    assert identity_of("1", "postgresql", "shop") == identity
    assert identity_of("1", "postgresql", "copy") != identity


def driver_error(*args: object, **attributes: str) -> Exception:
    error = Exception(*args)
    vars(error).update(attributes)
    return error


@pytest.mark.parametrize(
    ("error", "is_missing"),
    [
        (driver_error("psycopg", sqlstate="42P01"), True),
        (driver_error("psycopg2", pgcode="42P01"), True),
        (driver_error(1146, "Table 'shop.recipes_outbox' doesn't exist"), True),
        (driver_error("no such table: recipes_outbox"), True),
        (driver_error("permission denied", sqlstate="42501"), False),
        (driver_error(1062, 1146), False),
        (driver_error(), False),
        (None, False),
    ],
)
def test_missing_table_is_recognised_for_each_driver(error, is_missing):
    assert is_missing_table(error) is is_missing
