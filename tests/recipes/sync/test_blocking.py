"""The recipes from blocking code: threads, iterators, callbacks, errors."""

from __future__ import annotations

import asyncio
import queue
import sys
import threading
from concurrent.futures import ThreadPoolExecutor, as_completed

import pytest
from pydantic import BaseModel

import recipes
import recipes.testing
from recipes._runtime.arguments import default_owner
from recipes._runtime.event_loops.background import background_loop
from recipes.sync import (
    STM,
    AcquireTimeoutError,
    Cache,
    Client,
    Counter,
    Election,
    Get,
    HotConfig,
    Job,
    Lock,
    Partition,
    Partitioner,
    Put,
    Queue,
    Registry,
    Resync,
    Session,
    SessionLostError,
    SessionState,
    Topic,
    Transaction,
    Version,
)
from recipes.sync.bridge import call, run

SECONDS = 60


def test_blocking_client_supports_put_get_txn_and_scan(client: Client) -> None:
    client.put("k", "v")
    item = client.get("k")
    assert item is not None
    assert item.text == "v"
    assert client.get("absent") is None
    result = client.txn(when=[Version("k") == 1], then=[Put("l", "w"), Get("k")])
    assert result.range(1)[0].text == "v"
    assert [found.key for found in client.scan("", page_keys=1)] == ["k", "l"]
    assert client.namespaced("sub/").namespace.endswith(b"/sub/")
    assert client.maintenance.status().is_leader
    with pytest.raises(TypeError, match="value: expected a str"):
        client.put("k", 7)  # type: ignore[arg-type]


def test_blocking_watch_is_an_iterator_of_events(client: Client) -> None:
    with client.watch("w/", prefix=True) as events:
        for number in range(3):
            client.put(f"w/{number}", str(number))
        seen = []
        for event in events:
            seen.append(event.text)
            if len(seen) == 3:
                break
        assert seen == ["0", "1", "2"]
        with pytest.raises(TimeoutError):
            events.next(timeout=0.01)
        events.close()
        assert list(events) == []


def test_threads_sharing_a_blocking_scan_iterator_get_each_key_once(client: Client) -> None:
    for number in range(40):
        client.put(f"jobs/{number:02}", "")
    found = client.scan("jobs/", page_keys=5)
    with ThreadPoolExecutor(4) as pool:
        parts = list(pool.map(lambda _: [item.key for item in found], range(4)))
    assert sorted(key for part in parts for key in part) == [f"jobs/{number:02}" for number in range(40)]


def test_concurrent_readers_of_one_blocking_watcher_raise(client: Client) -> None:
    with client.watch("w/", prefix=True) as events, ThreadPoolExecutor(2) as pool:
        first, second = (pool.submit(events.next) for _ in range(2))
        refused = next(as_completed([first, second], timeout=SECONDS))
        with pytest.raises(RuntimeError, match="two readers share one watcher"):
            refused.result()
        client.put("w/1", "")
        assert ({first, second} - {refused}).pop().result(SECONDS).key == "w/1"


def test_blocking_lock_is_mutually_exclusive_between_threads(client: Client) -> None:
    inside = []

    def work(number: int) -> int:
        with Lock(client, "jobs", ttl=60) as held:
            inside.append(number)
            assert inside == [number]
            client.txn(when=[held.guard()], then=[Put("last", str(number))])
            inside.remove(number)
            return held.fencing_token

    with ThreadPoolExecutor(8) as pool:
        tokens = list(pool.map(work, range(16)))
    assert len(set(tokens)) == 16


def test_reentrant_lock_is_owned_by_a_thread(client: Client) -> None:
    lock = Lock(client, "jobs", ttl=60, reentrant=True)
    with lock as first, lock as second:
        assert first == second
        assert lock.held == first
        with ThreadPoolExecutor(1) as pool, pytest.raises(AcquireTimeoutError, match=f"held by {default_owner()}"):
            pool.submit(lock.acquire, timeout=1).result(SECONDS)
        with pytest.raises(AcquireTimeoutError):
            Lock(client, "jobs", ttl=60).acquire(timeout=0.05)
    assert lock.held is None


def test_lock_held_state_is_readable_while_the_background_loop_is_blocked(client: Client) -> None:
    """A signal's handler may interrupt the holder of a lock, of ``logging`` say, for which the loop waits."""
    stuck, go_on = threading.Event(), threading.Event()

    def stick() -> None:
        stuck.set()
        go_on.wait()

    lock = Lock(client, "jobs", ttl=60)
    with lock as held:
        background_loop().call_soon_threadsafe(stick)
        assert stuck.wait(SECONDS)

        def ask() -> tuple[object, ...]:
            held.check()
            held.session.check()
            assert lock.held == held
            held.guard()
            return held.lost.is_set(), held.fencing_token > 0, held.session.state, held.session.remaining > 0

        with ThreadPoolExecutor(1) as pool:
            asking = pool.submit(ask)
            try:
                assert asking.result(SECONDS) == (False, True, SessionState.CONNECTED, True)
            finally:
                go_on.set()


def test_blocking_lock_raises_type_error_for_swapped_client_and_name(client: Client) -> None:
    with pytest.raises(TypeError, match="pass the client first, then the name"):
        Lock("jobs", client)  # type: ignore[arg-type]


def test_threads_can_share_a_lock_object(client: Client) -> None:
    lock = Lock(client, "jobs", ttl=60)
    inside = []

    def work(number: int) -> None:
        with lock as held:
            assert lock.held == held
            inside.append(number)
            assert inside == [number]
            client.get("a round trip")
            inside.remove(number)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(8)))
    with lock, pytest.raises(RuntimeError, match="would deadlock"):
        lock.acquire()


def test_blocking_lock_loss_notifies_listeners_and_raises_on_exit(client: Client) -> None:
    told: list[SessionState] = []
    done = threading.Event()

    def listener(state: SessionState) -> None:
        told.append(state)
        # A listener is allowed to call the blocking API.
        client.put("told", state.value)
        done.set()

    with Session(client, ttl=60) as session:
        session.add_listener(listener)
        with pytest.raises(SessionLostError), Lock(client, "jobs", session=session) as held:
            assert not held.lost.is_set()
            assert not held.lost.wait(timeout=0.01)
            run(recipes.testing.expire_session(session._inner))
            assert held.lost.wait(timeout=SECONDS)
            with pytest.raises(SessionLostError):
                held.check()
        assert done.wait(SECONDS)
    assert told == [SessionState.LOST]


def test_discovery_elections_and_topics_work_from_blocking_code(client: Client) -> None:
    registry = Registry(client)
    with registry.register("web", "a:1", ttl=60) as registration, registry.discover("web") as view:
        found = view.wait_for(lambda seen: len(seen.instances) == 1, timeout=SECONDS)
        assert found is view
        with view.borrow() as instance:
            assert instance == registration.instance
        session = registration.session
        assert session is not None
        assert session.state is SessionState.CONNECTED
    election = Election(client, "leader", ttl=60)
    leaders = election.observe()
    assert next(leaders) is None
    with election.lead("me") as leadership:
        leader = next(leaders)
        assert leader is not None
        assert (leader.text, leader.fencing_token) == ("me", leadership.fencing_token)
    leaders.close()
    topic = Topic(client, "news")
    with topic.subscribe() as subscriber:
        topic.publish("hello")
        assert getattr(subscriber.next(timeout=SECONDS), "text", None) == "hello"
    topic.publish("again")
    topic.trim(keep=1)
    told = queue.SimpleQueue[Resync]()
    with topic.subscribe(after=1) as subscriber:
        assert next(subscriber.messages(on_gap=told.put)).text == "again"
    assert told.get(timeout=SECONDS).after == 1
    assert Counter(client, "hits").change(lambda value: (value or 0) + 5) == 5


class Settings(BaseModel):
    size: int = 1


def test_config_callbacks_can_call_recipes(client: Client) -> None:
    changed = threading.Event()
    with HotConfig(client, "config", model=Settings, default=Settings()) as config:

        @config.on_change("size")
        def resize(old: int, new: int) -> None:
            client.put("seen", f"{old} {new}")
            changed.set()

        config.publish(Settings(size=2))
        assert config.wait_for(lambda current: current.size == 2, timeout=SECONDS).size == 2
        assert changed.wait(SECONDS)
        item = client.get("seen")
        assert item is not None
        assert item.text == "1 2"


def test_blocking_client_call_inside_a_wait_for_predicate_raises_instead_of_deadlocking(client: Client) -> None:
    with (
        Registry(client).discover("web") as view,
        pytest.raises(RuntimeError, match="would deadlock"),
    ):
        view.wait_for(lambda _: client.get("k") is not None, timeout=SECONDS)
    assert call(lambda: call(lambda: 7)) == 7


def test_mixing_async_and_blocking_clients_raises_type_error(client: Client, endpoint: str) -> None:
    async def mixed() -> None:
        with pytest.raises(TypeError, match="blocking client: import the recipe from"):
            recipes.Lock(client, "jobs/nightly")  # type: ignore[arg-type]
        async with recipes.Client(endpoint) as kv:
            with pytest.raises(TypeError, match="needs a blocking client"):
                Lock(kv, "jobs/nightly")  # type: ignore[arg-type]

    asyncio.run(mixed())


def test_blocking_held_lock_cannot_be_constructed_directly() -> None:
    from recipes.sync import HeldLock

    with pytest.raises(TypeError, match="returned by the recipes"):
        HeldLock()


def test_stm_and_partitioner_run_functions_on_threads(client: Client) -> None:
    client.put("ada", "5")

    def move(tx: Transaction) -> int:
        left = int(tx.get("ada") or 0) - 1
        tx.put("ada", str(left))
        return left

    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(lambda _: STM(client).run(move, timeout=SECONDS), range(4))) == [1, 2, 3, 4]

    worked = queue.SimpleQueue[int]()

    def work(partition: Partition) -> None:
        client.txn(when=[partition.guard()], then=[Put(f"done/{partition.number}", "")])
        worked.put(partition.number)
        assert partition.revoked.wait(SECONDS)

    with Partitioner(client, "billing", partitions=3, ttl=60) as partitioner:
        running = threading.Thread(target=partitioner.run, args=[work])
        running.start()
        assert {worked.get(timeout=SECONDS) for _ in range(3)} == {0, 1, 2}
        partitioner.close()
        running.join(SECONDS)
        assert not running.is_alive()


def test_partition_handler_error_propagates_and_revokes_the_members_other_partitions(client: Client) -> None:
    others_work = threading.Barrier(3)

    def work(partition: Partition) -> None:
        others_work.wait(SECONDS)
        if partition.number == 1:
            raise ZeroDivisionError("by the work")
        assert partition.revoked.wait(SECONDS)

    with (
        Partitioner(client, "billing", partitions=3, ttl=60) as partitioner,
        pytest.raises(ZeroDivisionError, match="by the work"),
    ):
        partitioner.run(work)


def test_queue_and_cache_work_from_blocking_code(client: Client) -> None:
    work = Queue(client, "mails")
    work.put_many(["1", "2"])
    with work.consumer(ttl=60) as jobs:
        for number, job in enumerate(jobs, 1):
            with job:
                assert job.text == str(number)
            if number == 2:
                break
    assert work.pop() is None
    with Cache(client, "colors") as cache:
        written = client.put("colors/red", "1")
        cache.wait_for(lambda seen: seen.revision >= written.revision, timeout=SECONDS)
        assert list(cache) == ["colors/red"]
        assert "colors/red" in cache
        assert cache["colors/red"].text == "1"
        with pytest.raises(KeyError):
            _ = cache["colors/blue"]
        with cache.changes() as changes:
            client.delete("colors/red")
            assert next(changes).kind == "removed"


def test_system_exit_in_a_blocking_queue_handler_fails_only_its_item(client: Client) -> None:
    queue = Queue(client, "mail", max_tries=1)
    queue.put("bad")
    queue.put("good")

    def handle(job: Job) -> None:
        if job.text == "bad":
            sys.exit("no such template")
        queue.stop()

    queue.run(handle)
    (dead,) = queue.dead_letters()
    assert "SystemExit('no such template')" in dead.error
    assert queue.stats().ready == 0
