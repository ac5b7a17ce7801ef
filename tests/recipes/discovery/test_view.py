"""What a discovery view lists, selects and reports, and what it forgets when it closes or forks."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from kvserver.errors import Code
from recipes import (
    Cache,
    Client,
    ClientError,
    Discovery,
    Ejection,
    Instance,
    InstanceChange,
    NoInstanceError,
    Registry,
    Session,
)
from recipes._core.mirror import prefix_mirror
from recipes._core.mirror.prefix_mirror import Mirror
from recipes.client.txn import Delete, Put
from recipes.discovery import internals, removal_grace
from recipes.errors import CompactedError, UnavailableError
from tests.recipes.discovery.interception import (
    fail_watches,
    paused_watches,
    problems,
    simulate_fork,
    tasks_in,
    warning_levels,
    watches,
    watching,
)
from tests.support.clock import NEVER
from tests.support.interceptor import Requests
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]

AT_FIRST_FAILURE = Ejection(failures=1, seconds=NEVER, seconds_max=NEVER)


class First:
    """A strategy that selects the first instance, and keeps its arguments."""

    def __init__(self) -> None:
        self.outstanding: Mapping[str, int] = {}
        self.key: str | None = None

    def pick(self, instances: Sequence[Instance], outstanding: Mapping[str, int], key: str | None = None) -> Instance:
        self.outstanding = outstanding
        self.key = key
        return instances[0]


async def add(kv: Client, name: str, lease: Session | None = None, **fields: Any) -> int:
    return (await kv.txn(then=[Put(f"services/web/{name}", {"address": f"{name}:1", **fields}, lease=lease)])).revision


async def remove(kv: Client, name: str) -> int:
    return (await kv.txn(then=[Delete(f"services/web/{name}")])).revision


async def reaches(view: Discovery, revision: int) -> None:
    await eventually(lambda: view.revision >= revision)


def ids(instances: Sequence[Instance]) -> str:
    return "".join(instance.id for instance in instances)


def denied() -> ClientError:
    return ClientError(Code.PERMISSION_DENIED, "permission denied")


@pytest_asyncio.fixture
async def view(kv: Client, client: Client) -> AsyncIterator[Discovery]:
    """A view of the instances a and b."""
    await add(kv, "b", tags=["gpu"])
    await add(kv, "a")
    async with Discovery(client, "web", strategy=First(), ejection=AT_FIRST_FAILURE) as opened:
        yield opened


async def test_only_instances_that_are_up_are_available(kv: Client) -> None:
    for name, status in (("a", "draining"), ("b", "up"), ("c", "down")):
        await add(kv, name, status=status)
    async with Registry(kv).discover("web") as view:
        assert (ids(view.instances), ids(view.available)) == ("abc", "b")
        assert view.ejected == ()
        assert {view.pick().id for _ in range(3)} == {"b"}


async def test_removed_instance_returns_without_its_ejection(kv: Client, view: Discovery) -> None:
    view.report(view.pick(), failed=True)
    await reaches(view, await add(kv, "a", version="2"))
    assert ids(view.ejected) == "a"
    await remove(kv, "a")
    await reaches(view, await add(kv, "a"))
    assert view.ejected == ()
    assert view.pick().id == "a"


@pytest.mark.parametrize("read", [lambda view: view.instances, lambda view: view.available, Discovery.pick])
async def test_view_cannot_be_read_before_it_is_opened(client: Client, read: Any) -> None:
    with pytest.raises(RuntimeError, match="is not open"):
        read(Discovery(client, "web"))


async def test_open_fails_by_default_if_the_cluster_is_unreachable(client: Client, requests: Requests) -> None:
    requests.fail("Range", UnavailableError("no leader"))
    with pytest.raises(UnavailableError):
        await Discovery(client, "web").open()


async def test_view_that_need_not_wait_starts_from_its_cache(
    kv: Client, client: Client, requests: Requests, tmp_path: Path
) -> None:
    await add(kv, "a", status="down")
    async with Discovery(kv, "web", cache=tmp_path / "web.json"):
        pass
    requests.fail("Range", UnavailableError("no leader"))
    requests.hang("Range")
    async with Discovery(client, "web", cache=tmp_path / "web.json", wait=False) as view:
        with pytest.raises(NoInstanceError, match="1 known, none of them up"):
            view.pick(tags=["gpu"])


async def test_empty_view_is_stale_only_since_it_opened(client: Client, requests: Requests) -> None:
    requests.fail("Range", UnavailableError("no leader"))
    requests.hang("Range")
    began = prefix_mirror.now()
    async with Discovery(client, "web", wait=False) as view:
        assert view.stale_seconds <= prefix_mirror.now() - began


async def test_listener_sees_each_real_change_once_and_after_the_view_has_it(kv: Client, view: Discovery) -> None:
    seen = []

    @view.on_change
    def listener(change: InstanceChange) -> None:
        seen.append((change.kind, change.revision, ids(view.instances), view.revision))

    await add(kv, "a")
    added = await add(kv, "c")
    await reaches(view, added)
    invalidated = await add(kv, "c", weight="heavy")
    await reaches(view, invalidated)
    await reaches(view, await remove(kv, "c"))
    assert seen == [("added", added, "abc", added), ("removed", invalidated, "ab", invalidated)]
    assert view.invalid_records == 1
    assert repr(view) == f"Discovery('web', 2 instances, revision={view.revision})"


async def test_round_robin_keeps_its_position_when_the_instances_change(kv: Client) -> None:
    for name in "abcd":
        await add(kv, name)
    async with Registry(kv).discover("web") as view:
        picks = []
        for version in range(12):
            picks.append(view.pick())
            await reaches(view, await add(kv, "a", version=str(version)))
    assert ids(picks) in "abcd" * 4


async def test_excluded_instance_is_avoided_even_for_an_ejected_one(view: Discovery) -> None:
    first, second = view.available
    view.report(first, failed=True)
    assert view.pick(exclude=[Instance("web", "gone", "c:1")]) == second
    assert view.pick(exclude=[second]) == first
    with pytest.raises(NoInstanceError, match="besides the excluded"):
        view.pick(exclude=[first, second])


async def test_async_strategy_is_rejected(view: Discovery) -> None:
    class Async:
        async def pick(self, instances: Sequence[Instance], *_: object) -> Instance:
            return instances[0]

    strategy: Any = Async()
    with pytest.raises(TypeError, match="async"):
        view.pick(strategy=strategy)


async def test_strategy_gets_the_key_and_the_calls_in_flight(view: Discovery) -> None:
    spy = First()

    def outstanding() -> Mapping[str, int]:
        view.pick(strategy=spy)
        return spy.outstanding

    async with view.borrow(strategy=spy, key="user-1"):
        assert spy.key == "user-1"
        async with view.borrow(), view.borrow(tags=["gpu"]):
            assert outstanding() == {"a": 2, "b": 1}
        assert outstanding() == {"a": 1}
    assert outstanding() == {}


@pytest.mark.parametrize(("between", "ejected"), [(None, ""), (ZeroDivisionError, "a"), (asyncio.CancelledError, "a")])
async def test_only_a_successful_call_resets_the_count_of_failures(
    kv: Client, caplog: pytest.LogCaptureFixture, between: type[BaseException] | None, ejected: str
) -> None:
    for name in "ab":
        await add(kv, name)
    async with Discovery(kv, "web", strategy=First(), ejection=Ejection(failures=2, seconds=300)) as view:
        raised = []
        for error in (OSError, between, OSError):
            assert view.ejected == ()
            try:
                async with view.borrow():
                    if error is not None:
                        raise error
            except (OSError, ZeroDivisionError, asyncio.CancelledError) as caught:
                raised.append(type(caught))
        assert raised == [error for error in (OSError, between, OSError) if error is not None]
        assert ids(view.ejected) == ejected
    assert len(warning_levels(caplog)) == len(ejected)


@pytest.mark.parametrize(
    ("ejection", "error", "by_default", "expected"),
    [
        (None, OSError(), True, None),
        (Ejection(), OSError(), None, True),
        (Ejection(), OSError(), False, None),
        (Ejection(), KeyError(), True, True),
        (Ejection(errors=(KeyError,)), KeyError(), False, True),
        (Ejection(errors=(KeyError,)), OSError(), True, None),
        (Ejection(is_failure=lambda _: True), KeyError(), False, True),
        (Ejection(is_failure=lambda _: False), OSError(), True, None),
    ],
)
async def test_verdict_of_an_adapter_counts_unless_the_application_defines_failures(
    client: Client, ejection: Ejection | None, error: Exception, by_default: bool | None, expected: bool | None
) -> None:
    view = Discovery(client, "web", ejection=ejection)
    assert internals.counts_as_failure(view, error, by_default=by_default) is expected


async def test_default_ejection_applies_only_to_a_view_without_a_policy(client: Client, view: Discovery) -> None:
    async with Discovery(client, "web") as plain:
        for each, failures in ((view, 1), (plain, 5)):
            internals.eject_by_default(each)
            for _ in range(failures):
                assert each.ejected == ()
                each.report(each.available[0], failed=True)
            assert ids(each.ejected) == "a"


async def test_wait_for_waits_until_an_instance_is_up(kv: Client) -> None:
    await add(kv, "a", status="draining")
    async with Registry(kv).discover("web") as view:
        with pytest.raises(TimeoutError):
            await view.wait_for(timeout=0.001)
        await add(kv, "a")
        assert await view.wait_for(timeout=SECONDS_MAX) is view


async def test_wait_for_raises_while_access_is_denied_and_works_afterwards(
    kv: Client, client: Client, requests: Requests, view: Discovery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recipes._core.rejected_watch.RETRY_SECONDS", 0)
    granted = asyncio.Event()
    requests.before("Range", granted.wait)
    fail_watches(client, denied())
    with pytest.raises(ClientError, match="permission denied"):
        await view.wait_for(lambda view: len(view.instances) == 3, timeout=SECONDS_MAX)
    granted.set()
    await watching(client)
    with pytest.raises(TimeoutError):
        await view.wait_for(lambda view: len(view.instances) == 3, timeout=0.001)


async def test_reopened_view_starts_afresh_and_keeps_its_listeners(kv: Client, client: Client, view: Discovery) -> None:
    await reaches(view, await add(kv, "invalid", weight="heavy"))
    view.report(view.pick(), failed=True)
    changes = []
    view.on_change(lambda change: changes.append((change.kind, change.instance.id)))
    await add(kv, "c")
    await eventually(lambda: changes)
    fail_watches(client, ClientError(Code.CANCELLED, "the server cancelled the watch"))
    await view.close()
    await remove(kv, "c")
    await view.open()
    assert (ids(view.instances), view.ejected, view.invalid_records) == ("ab", (), 1)
    assert changes == [("added", "c"), ("added", "a"), ("added", "b")]
    assert not internals.is_closed(view)
    with pytest.raises(TimeoutError):
        await view.wait_for(lambda view: False, timeout=0.001)


async def test_close_ends_the_watch_and_the_problem_of_a_failing_listener(
    kv: Client, client: Client, view: Discovery
) -> None:
    view.on_change(lambda change: 1 / 0)
    await add(kv, "c")
    await reaches(view, await add(kv, "d"))
    assert problems(client) == ["function_failing"]
    await view.close()
    assert problems(client) == []
    assert not watches(client)


async def test_view_that_opens_in_the_background_is_empty_until_then(kv: Client, client: Client) -> None:
    await add(kv, "a")
    view = Discovery(client, "web")
    internals.open_soon(view, asyncio.get_running_loop())
    assert (view.instances, view.available, internals.is_opening(view)) == ((), (), True)
    await internals.wait_until_open(view)
    assert (ids(view.instances), internals.is_opening(view)) == ("a", False)
    await view.close()


async def test_view_that_opens_before_its_creating_thread_continues_counts_as_open(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def post_and_wait(loop: asyncio.AbstractEventLoop, start: Any) -> None:
        async def run() -> None:
            await start()

        asyncio.run_coroutine_threadsafe(run(), loop).result(SECONDS_MAX)

    monkeypatch.setattr("recipes.discovery.discovery.post_unless_closed", post_and_wait)
    view = Discovery(client, "web")
    await asyncio.to_thread(internals.open_soon, view, asyncio.get_running_loop())
    is_opening = internals.is_opening(view)
    await view.close()
    assert not is_opening


async def test_rejected_background_open_fails_the_waiters(client: Client, requests: Requests) -> None:
    requests.fail("Range", denied())
    view = Discovery(client, "web")
    internals.open_soon(view, asyncio.get_running_loop())
    for waiting in (view.wait_for(timeout=SECONDS_MAX), internals.wait_until_open(view)):
        with pytest.raises(ClientError, match="permission denied"):
            await waiting
    await view.close()


async def test_close_cancels_a_background_open_and_releases_its_loop(client: Client, requests: Requests) -> None:
    requests.hang("Range")
    view = Discovery(client, "web")
    internals.open_soon(view, asyncio.get_running_loop())
    await eventually(lambda: requests.in_flight)
    await view.close()
    assert not tasks_in("recipes.discovery")
    loops = []
    waiting = view.wait_for(lambda view: not loops.append(asyncio.get_running_loop()))
    await asyncio.to_thread(asyncio.run, waiting)
    assert loops != [asyncio.get_running_loop()]


async def test_forked_child_does_not_count_the_calls_of_its_parent(
    client: Client, view: Discovery, monkeypatch: pytest.MonkeyPatch
) -> None:
    spy = First()
    async with view.borrow():
        simulate_fork(client, monkeypatch, Discovery)
        view.pick(strategy=spy)
        assert spy.outstanding == {}


async def test_forked_child_does_not_wait_for_the_loop_or_the_lock_of_its_parent(
    client: Client, view: Discovery, monkeypatch: pytest.MonkeyPatch
) -> None:
    parent_loop = asyncio.new_event_loop()
    parent_loop.close()
    internals.open_soon(view, parent_loop)
    await asyncio.to_thread(view._lock.acquire)
    simulate_fork(client, monkeypatch, Discovery)
    assert not internals.is_opening(view)
    assert view._lock.acquire(blocking=False)
    view._lock.release()
    assert await view.wait_for(timeout=SECONDS_MAX) is view


@pytest_asyncio.fixture
async def in_grace(kv: Client, client: Client, view: Discovery, monkeypatch: pytest.MonkeyPatch) -> Discovery:
    """The view of a and b, which also keeps c, whose removal it has missed."""
    monkeypatch.setattr(removal_grace, "GRACE_SECONDS", NEVER)
    monkeypatch.setattr(removal_grace, "SETTLE_SECONDS", NEVER)
    async with Session(kv, ttl=600) as session:
        await reaches(view, await add(kv, "c", session))
        with paused_watches(client):
            revision = await remove(kv, "c")
            fail_watches(client, CompactedError())
    await reaches(view, revision)
    assert ids(view.instances) == "abc"
    return view


async def test_close_ends_the_grace_periods(in_grace: Discovery) -> None:
    await in_grace.close()
    assert not in_grace._grace.records


async def test_forked_child_ends_the_grace_period_on_its_own_timer(
    client: Client, in_grace: Discovery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(removal_grace, "GRACE_SECONDS", 0.001)
    simulate_fork(client, monkeypatch, Discovery, Mirror)
    await eventually(lambda: ids(in_grace.instances) == "ab")


@pytest.mark.parametrize("kind", [Discovery, Cache])
async def test_close_fails_the_waiters_whose_condition_is_not_met(client: Client, kind: Any) -> None:
    async with kind(client, "web") as view:
        waiting = asyncio.ensure_future(view.wait_for(lambda _: False))
        await asyncio.sleep(0)
    with pytest.raises(RuntimeError, match="was closed before"):
        await waiting
    with pytest.raises(RuntimeError, match="was closed before"):
        await view.wait_for(lambda _: False)
    assert await view.wait_for(lambda _: True) is view


@pytest.mark.parametrize("kind", [Discovery, Cache])
async def test_wait_with_a_timeout_still_times_out_on_a_closed_view(client: Client, kind: Any) -> None:
    view = await kind(client, "web").open()
    await view.close()
    with pytest.raises(TimeoutError):
        await view.wait_for(lambda _: False, timeout=0.001)
