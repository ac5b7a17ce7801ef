"""A lock's block installs the SQL hooks that the process needs, and is forgotten when it ends."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from contextvars import copy_context
from unittest.mock import Mock

import pytest
import sqlalchemy
import sqlalchemy.orm
from anyio import to_thread

from recipes import Lock, sync
from recipes._core.blocking.owner import enclosing_blocks
from recipes.locks.sql import block, seam, sqlalchemy_hooks

pytestmark = pytest.mark.one_server_suffices


@pytest.fixture(autouse=True)
def _outside_any_block() -> Iterator[None]:
    """Hide the blocks that earlier tests have left in this thread's context."""
    token = enclosing_blocks.set(())
    yield
    enclosing_blocks.reset(token)


@pytest.fixture
def client(endpoint, namespace) -> Iterator[sync.Client]:
    with sync.Client(endpoint, namespace=namespace, timeout=60) as client:
        yield client


@pytest.mark.asyncio
async def test_ended_async_block_is_dropped_together_with_its_records(kv):
    enclosing_blocks.set(())
    async with Lock(kv, "outer"):
        (outer,) = enclosing_blocks.get()
        async with Lock(kv, "inner"):
            _, inner = enclosing_blocks.get()
            inner.record.reads[block.Read("account", 0)] = 7
        assert (enclosing_blocks.get(), inner.record.reads, outer._children) == ((outer,), {}, set())
        assert outer.record.first_reads() == {"account": 7}
    assert enclosing_blocks.get() == ()


def test_ended_blocking_block_is_dropped_from_its_threads_context(client):
    with sync.Lock(client, "outer"):
        (outer,) = enclosing_blocks.get()
        with sync.Lock(client, "inner"):
            assert len(enclosing_blocks.get()) == 2
        assert enclosing_blocks.get() == (outer,)
    assert enclosing_blocks.get() == ()


def test_new_block_drops_the_ended_blocks_that_its_context_has_inherited(client):
    def count_blocks() -> int:
        with sync.Lock(client, "later"):
            return len(enclosing_blocks.get())

    with sync.Lock(client, "earlier"):
        inherited = copy_context()
    assert inherited.run(count_blocks) == 1


@pytest.mark.asyncio
async def test_request_finds_the_block_of_its_pooled_thread_only_until_that_ends(client):
    enclosing_blocks.set(())
    lock = sync.Lock(client, "a")
    await to_thread.run_sync(lock.__enter__)
    (found,) = block.current_blocks().innermost
    assert not (await asyncio.create_task(to_thread.run_sync(block.current_blocks))).innermost
    assert (await to_thread.run_sync(block.current_blocks)).innermost == [found]
    await to_thread.run_sync(lock.__exit__, None, None, None)
    assert not any(found in blocks for blocks in block._pooled.values())


@pytest.mark.asyncio
@pytest.mark.parametrize("is_imported", [False, True])
async def test_block_is_observed_only_if_an_orm_is_imported(kv, monkeypatch, is_imported):
    enclosing_blocks.set(())
    monkeypatch.delitem(sys.modules, "django.db", raising=False)
    if not is_imported:
        monkeypatch.delitem(sys.modules, "sqlalchemy.engine")
    async with Lock(kv, "a"):
        assert bool(enclosing_blocks.get()) is is_imported


@pytest.mark.asyncio
async def test_new_lock_installs_the_hooks(kv, monkeypatch):
    monkeypatch.setattr(seam, "observe_sqlalchemy", observe := Mock())
    Lock(kv, "a")
    assert observe.called


@pytest.mark.asyncio
@pytest.mark.parametrize("name", ["observe_django", "observe_sqlalchemy"])
async def test_block_installs_the_hooks_of_a_library_imported_after_its_lock_was_created(kv, monkeypatch, name):
    lock = Lock(kv, "a")
    monkeypatch.setattr(seam, name, observe := Mock())
    async with lock:
        assert observe.called


@pytest.mark.parametrize(
    ("version", "not_imported", "targets"),
    [
        ("2.0.0", [], {sqlalchemy.Engine, sqlalchemy.orm.Session}),
        ("2.0.0", ["sqlalchemy.orm"], {sqlalchemy.Engine}),
        ("2.0.0", ["sqlalchemy.orm", "sqlalchemy.engine"], set()),
        ("1.4.54", [], set()),
    ],
    ids=["ORM", "core", "unused", "too old"],
)
def test_listeners_are_added_only_to_the_imported_parts_of_sqlalchemy_2(monkeypatch, version, not_imported, targets):
    for name in ("_listen_to_engines", "_listen_to_sessions"):
        monkeypatch.setattr(sqlalchemy_hooks, name, getattr(sqlalchemy_hooks, name).__wrapped__)
    monkeypatch.setattr(sqlalchemy, "__version__", version)
    monkeypatch.setattr(sqlalchemy.event, "listen", listen := Mock())
    for name in not_imported:
        monkeypatch.delitem(sys.modules, name)
    sqlalchemy_hooks.observe_sqlalchemy()
    assert {call.args[0] for call in listen.call_args_list} == targets
