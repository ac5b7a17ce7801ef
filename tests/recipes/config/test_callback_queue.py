"""The queue of change callbacks: their order and arguments, and when a change counts as applied."""

from __future__ import annotations

import asyncio
import gc
import sys
import weakref
from collections.abc import AsyncIterator
from contextvars import ContextVar
from itertools import pairwise
from types import SimpleNamespace
from typing import NamedTuple

import pytest
import pytest_asyncio

from recipes import Client
from recipes.config.reading.callbacks import Callbacks, field_of
from recipes.testing import EmbeddedNode
from tests.recipes.config.event_loop import Clock, no_task_left
from tests.recipes.config.network import problems_of
from tests.support.waiting import SECONDS_MAX, run_ready_tasks

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

NOT_APPLIED = [("config_not_applied", "configuration c")]


class Gate:
    """A callback that records its arguments, and returns only while it is open."""

    def __init__(self, *, is_open: bool) -> None:
        self.calls: list[tuple[object, object]] = []
        self._opened = asyncio.Event()
        if is_open:
            self._opened.set()

    async def callback(self, old: object, new: object) -> None:
        self.calls.append((old, new))
        await self._opened.wait()

    async def open(self) -> None:
        self._opened.set()
        await run_ready_tasks()


def add_gate(callbacks: Callbacks[int], *, is_open: bool = True, initial: bool = False) -> Gate:
    gate = Gate(is_open=is_open)
    callbacks.add(None, gate.callback, initial=initial)
    return gate


def fail(old: object, new: object) -> None:
    raise ConnectionError


async def tell(callbacks: Callbacks[int], old: int, new: int) -> None:
    callbacks.tell(old, new)
    await run_ready_tasks()


@pytest_asyncio.fixture
async def client(node: EmbeddedNode) -> AsyncIterator[Client]:
    """A client that only collects problems."""
    async with Client(node.endpoint) as client:
        yield client


@pytest.fixture
def outcomes() -> list[str]:
    """The failure, or "", each time that the callbacks have settled."""
    return []


@pytest_asyncio.fixture
async def callbacks(client: Client, outcomes: list[str]) -> AsyncIterator[Callbacks[int]]:
    callbacks: Callbacks[int] = Callbacks(client, "c", lambda: outcomes.append(callbacks.failure))
    assert callbacks.is_settled
    callbacks.start()
    await run_ready_tasks()
    outcomes.clear()
    yield callbacks
    await callbacks.close()


async def test_change_is_settled_only_after_its_callbacks_have_returned(
    callbacks: Callbacks[int], outcomes: list[str]
) -> None:
    gate = add_gate(callbacks, is_open=False)
    callbacks.tell(1, 2)
    assert not callbacks.is_settled
    waiting = asyncio.ensure_future(callbacks.wait_until_settled())
    await run_ready_tasks()
    assert (callbacks.is_settled, waiting.done(), outcomes) == (False, False, [])
    await gate.open()
    assert (callbacks.is_settled, waiting.done(), outcomes) == (True, True, [""])


async def test_change_without_callbacks_is_settled_immediately(callbacks: Callbacks[int]) -> None:
    callbacks.tell(1, 2)
    assert callbacks.is_settled
    gate = add_gate(callbacks)
    await callbacks.run_initial(2)
    assert callbacks.is_settled
    await run_ready_tasks()
    assert gate.calls == []


async def test_changes_beyond_100_are_coalesced_into_the_newest(callbacks: Callbacks[int]) -> None:
    calls = []
    callbacks.add(None, lambda old, new: calls.append((old, new)))
    for number in range(105):
        callbacks.tell(number, number + 1)
    await callbacks.wait_until_settled()
    assert calls == [*((number, number + 1) for number in range(99)), (99, 105)]


async def test_callback_that_a_callback_adds_gets_only_later_changes(callbacks: Callbacks[int]) -> None:
    added = []
    callbacks.add(None, lambda old, new: added.append(add_gate(callbacks)))
    await tell(callbacks, 1, 2)
    await tell(callbacks, 2, 3)
    assert [gate.calls for gate in added] == [[(2, 3)], []]


async def test_initial_callbacks_are_held_back_until_the_start(callbacks: Callbacks[int]) -> None:
    early = add_gate(callbacks, initial=True)
    plain = add_gate(callbacks)
    await tell(callbacks, 1, 2)
    late = add_gate(callbacks, initial=True)
    await run_ready_tasks()
    assert (early.calls, late.calls, callbacks.is_settled) == ([], [], False)
    await callbacks.run_initial(2)
    assert (early.calls, late.calls, plain.calls) == ([(None, 2)], [(None, 2)], [(1, 2)])


async def test_initial_callback_added_after_the_start_gets_the_newest_value(callbacks: Callbacks[int]) -> None:
    await callbacks.run_initial(1)
    await tell(callbacks, 1, 2)
    plain = add_gate(callbacks)
    late = add_gate(callbacks, initial=True)
    await run_ready_tasks()
    await tell(callbacks, 2, 3)
    assert (late.calls, plain.calls) == ([(None, 2), (2, 3)], [(2, 3)])


async def test_start_waits_for_the_initial_callbacks_but_not_for_a_later_change(callbacks: Callbacks[int]) -> None:
    initial = add_gate(callbacks, is_open=False, initial=True)
    add_gate(callbacks, is_open=False)
    starting = asyncio.ensure_future(callbacks.run_initial(1))
    await run_ready_tasks()
    await tell(callbacks, 1, 2)
    assert not starting.done()
    await initial.open()
    assert (starting.done(), callbacks.is_settled) == (True, False)


async def test_close_ends_the_wait_for_an_initial_callback(callbacks: Callbacks[int]) -> None:
    add_gate(callbacks, is_open=False, initial=True)
    starting = asyncio.ensure_future(callbacks.run_initial(1))
    await run_ready_tasks()
    await callbacks.close()
    await run_ready_tasks()
    assert starting.done()


async def test_failure_is_a_problem_while_later_callbacks_still_run(
    callbacks: Callbacks[int], client: Client, outcomes: list[str]
) -> None:
    callbacks.add(None, fail)
    later = add_gate(callbacks, is_open=False)
    await tell(callbacks, 1, 2)
    assert (problems_of(client), outcomes) == (NOT_APPLIED, [])
    await later.open()
    assert [bool(failure) for failure in outcomes] == [True]
    await callbacks.close()
    assert problems_of(client) == []


async def test_failure_ends_when_the_same_callback_returns(callbacks: Callbacks[int], client: Client) -> None:
    callbacks.add(None, lambda old, new: 1 / new)
    await tell(callbacks, 1, 0)
    assert problems_of(client) == NOT_APPLIED
    await tell(callbacks, 0, 2)
    assert (problems_of(client), callbacks.failure) == ([], "")


async def test_callback_is_hung_from_ten_seconds_until_it_returns(
    callbacks: Callbacks[int], client: Client, clock: Clock, outcomes: list[str]
) -> None:
    first = add_gate(callbacks, is_open=False)
    second = add_gate(callbacks, is_open=False)
    await tell(callbacks, 1, 2)
    await clock.advance(9.5)
    assert (problems_of(client), callbacks.is_settled) == ([], False)
    await clock.advance(0.5)
    assert (problems_of(client), callbacks.is_settled, len(outcomes)) == (NOT_APPLIED, True, 1)
    await first.open()
    assert (problems_of(client), callbacks.is_settled) == ([], False)
    await second.open()
    await clock.advance(20)
    assert (problems_of(client), callbacks.failure) == ([], "")


async def test_close_cancels_a_running_callback_and_waits_for_its_cleanup(callbacks: Callbacks[int]) -> None:
    events = []

    async def callback(old: int, new: int) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            events.append("cleaned up")

    callbacks.add(None, callback)
    await tell(callbacks, 1, 2)
    async with asyncio.timeout(SECONDS_MAX):
        await callbacks.close()
    assert events == ["cleaned up"]


@pytest.mark.parametrize("is_last", [False, True])
async def test_callback_that_closes_runs_to_its_end_and_leaves_nothing_behind(client: Client, is_last: bool) -> None:
    callbacks: Callbacks[int] = Callbacks(client, "c", lambda: None)
    futures = []

    async def close_and_fail(old: int, new: int) -> None:
        await callbacks.close()
        future = asyncio.get_running_loop().create_future()
        futures.append(weakref.ref(future))
        await future
        raise ConnectionError

    callbacks.add(None, close_and_fail)
    later = Gate(is_open=True) if is_last else add_gate(callbacks)
    with no_task_left():
        callbacks.start()
        await tell(callbacks, 1, 2)
        # The event loop holds only weak references to its tasks, so this would destroy an unreferenced one.
        gc.collect()
        futures[0]().set_result(None)
        await run_ready_tasks()
    assert (later.calls, problems_of(client)) == ([], [])


async def test_close_by_a_task_that_a_callback_started_leaves_nothing_behind(client: Client) -> None:
    callbacks: Callbacks[int] = Callbacks(client, "c", lambda: None)
    closers = []

    async def close_later() -> None:
        await callbacks.wait_until_settled()
        await callbacks.close()

    async def callback(old: int, new: int) -> None:
        closers.append(asyncio.create_task(close_later()))

    callbacks.add(None, callback)
    with no_task_left():
        callbacks.start()
        await tell(callbacks, 1, 2)
        await closers[0]


async def test_callback_that_closes_is_the_last_one_to_run(callbacks: Callbacks[int]) -> None:
    callbacks.add(None, lambda old, new: callbacks.close())
    later = add_gate(callbacks)
    await tell(callbacks, 1, 2)
    assert later.calls == []


async def test_callback_can_neither_cancel_a_later_one_nor_change_its_context(callbacks: Callbacks[int]) -> None:
    tenant = ContextVar("tenant", default="")
    seen = []

    def disturb(old: int, new: int) -> None:
        tenant.set("acme")
        asyncio.current_task().cancel()

    async def later(old: int, new: int) -> None:
        await asyncio.sleep(0)
        seen.append(tenant.get())

    callbacks.add(None, disturb)
    callbacks.add(None, later)
    await tell(callbacks, 1, 2)
    assert seen == [""]
    assert callbacks.failure.endswith("disturb raised RuntimeError")


async def test_base_exception_is_a_failure_and_later_callbacks_still_run(
    callbacks: Callbacks[int], client: Client
) -> None:
    class Abort(BaseException):
        pass

    def abort(old: int, new: int) -> None:
        if new == 2:
            raise Abort

    callbacks.add(None, abort)
    later = add_gate(callbacks)
    await tell(callbacks, 1, 2)
    assert callbacks.failure.endswith("abort raised Abort")
    await tell(callbacks, 2, 3)
    assert (later.calls, problems_of(client)) == ([(1, 2), (2, 3)], [])


@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt])
async def test_exit_in_a_callback_ends_the_loop(client: Client, kind: type[BaseException]) -> None:
    callbacks: Callbacks[int] = Callbacks(client, "c", lambda: None)
    tasks = []

    def leave(old: int, new: int) -> None:
        tasks.append(asyncio.current_task())
        raise kind

    async def main() -> None:
        callbacks.start()
        await tell(callbacks, 1, 2)

    def run() -> None:
        with pytest.raises(kind):
            asyncio.run(main())

    callbacks.add(None, leave)
    await asyncio.to_thread(run)
    assert isinstance(tasks[0].exception(), kind)


async def test_end_of_the_loop_is_no_failure_and_starts_no_further_callback(client: Client) -> None:
    callbacks: Callbacks[int] = Callbacks(client, "c", lambda: None)
    running = add_gate(callbacks, is_open=False)
    later = add_gate(callbacks)

    async def main() -> None:
        callbacks.start()
        await tell(callbacks, 1, 2)

    await asyncio.to_thread(asyncio.run, main())
    assert (running.calls, later.calls, callbacks.failure) == ([(1, 2)], [], "")


@pytest.mark.skipif(sys.version_info < (3, 12), reason="eager tasks need Python 3.12")
async def test_eager_tasks_run_no_callback_within_the_reload(callbacks: Callbacks[int]) -> None:
    gate = add_gate(callbacks)
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    callbacks.tell(1, 2)
    assert gate.calls == []
    await run_ready_tasks()
    await tell(callbacks, 2, 3)
    assert gate.calls == [(1, 2), (2, 3)]


async def test_restart_forgets_queued_changes_and_failures(callbacks: Callbacks[int], clock: Clock) -> None:
    callbacks.add(None, fail)
    gate = add_gate(callbacks, is_open=False)
    await tell(callbacks, 1, 2)
    await tell(callbacks, 2, 3)
    await clock.advance(10)
    await callbacks.close()
    callbacks.reset()
    assert (callbacks.failure, callbacks.is_settled) == ("", True)
    callbacks.start()
    await gate.open()
    assert gate.calls == [(1, 2)]


async def test_callbacks_can_restart_on_another_loop(callbacks: Callbacks[int]) -> None:
    gate = add_gate(callbacks)
    await callbacks.close()

    async def restart() -> None:
        callbacks.start()
        await run_ready_tasks()
        await tell(callbacks, 1, 2)
        await callbacks.close()

    await asyncio.to_thread(asyncio.run, restart())
    assert gate.calls == [(1, 2)]


async def test_restart_holds_back_the_initial_callbacks_again(callbacks: Callbacks[int]) -> None:
    old = add_gate(callbacks, initial=True)
    await callbacks.run_initial(1)
    await callbacks.close()
    callbacks.reset()
    new = add_gate(callbacks, initial=True)
    callbacks.start()
    await tell(callbacks, 2, 3)
    await callbacks.run_initial(3)
    assert (old.calls, new.calls) == ([(None, 1), (None, 3)], [(None, 3)])


@pytest.mark.parametrize("resumes", [False, True])
async def test_forked_child_gets_the_queued_changes_but_not_the_hung_call_of_its_parent(
    callbacks: Callbacks[int], clock: Clock, resumes: bool
) -> None:
    calls = []
    parents = []

    async def callback(old: int, new: int) -> None:
        calls.append(new)
        if new == 2:
            parents.append(weakref.ref(asyncio.current_task()))
            await asyncio.Future()

    callbacks.add(None, callback)
    await tell(callbacks, 1, 2)
    await tell(callbacks, 2, 3)
    await clock.advance(10)
    callbacks.forget()
    assert callbacks.failure == ""
    if resumes:
        callbacks.start()
        await run_ready_tasks()
    await callbacks.close()
    assert calls == ([2, 3] if resumes else [2])
    gc.collect()
    # The parent's task must still be pending: a forked child that cancelled or finalized it would touch the parent's
    # event loop.
    assert parents[0]().cancel()
    await run_ready_tasks()


class Address(NamedTuple):
    host: str


@pytest.mark.parametrize(
    ("value", "path", "expected"),
    [
        ({"db": {"host": "a"}}, "db.host", "a"),
        ({"db": {}}, "db.items", None),
        ({"hosts": ["a", "b"]}, "hosts.1", "b"),
        ({"hosts": ("a",)}, "hosts.0", "a"),
        ({"hosts": []}, "hosts.0", None),
        ({404: "a"}, "404", "a"),
        ({"404": "a"}, "404", "a"),
        (Address("a"), "host", "a"),
        (SimpleNamespace(db=Address("a")), "db.host", "a"),
        (SimpleNamespace(db=None), "db.host", None),
    ],
)
async def test_field_path_leads_through_groups_and_containers(value: object, path: str, expected: object) -> None:
    assert field_of(value, path) == expected


async def test_attribute_error_in_a_property_is_not_taken_for_an_absent_field() -> None:
    class Broken:
        @property
        def url(self) -> str:
            return self.misspelled

    with pytest.raises(AttributeError, match="misspelled"):
        field_of(Broken(), "url")


@pytest.mark.parametrize("field", [None, "real"])
@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([-1, -2, 3, 4], [(None, -1), (None, -2), (None, 3), (3, 4)]),
        ([1, -2, 3, 4], [(None, 1), (1, -2), (1, 3), (3, 4)]),
        ([1, -2, 1], [(None, 1), (1, -2), (1, 1)]),
        ([1, -2, -2, 3], [(None, 1), (1, -2), (1, 3)]),
    ],
    ids=["initial call", "change", "rollback", "unrelated change"],
)
async def test_old_is_the_last_value_that_the_callback_applied(
    callbacks: Callbacks[int], client: Client, field: str | None, values: list[int], expected: list[object]
) -> None:
    calls = []

    def resize(old: int | None, new: int) -> None:
        calls.append((old, new))
        if new < 0:
            raise ConnectionError

    callbacks.add(field, resize, initial=True)
    other = add_gate(callbacks)
    await callbacks.run_initial(values[0])
    for old, new in pairwise(values):
        await tell(callbacks, old, new)
    assert (calls, problems_of(client)) == (expected, [])
    assert other.calls == [(old, new) for old, new in pairwise(values) if old != new]


async def test_rollback_ends_the_failure_of_a_property(callbacks: Callbacks[int]) -> None:
    class Rate(int):
        @property
        def interval(self) -> float:
            return 1 / self

    gate = Gate(is_open=True)
    callbacks.add("interval", gate.callback)
    await tell(callbacks, Rate(2), Rate(0))
    await tell(callbacks, Rate(0), Rate(2))
    assert (gate.calls, callbacks.failure) == ([(0.5, 0.5)], "")
