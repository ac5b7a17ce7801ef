"""Application code of a blocking program runs neither on the thread that renews leases nor beside an event loop."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from pydantic import BaseModel, Field, field_serializer, field_validator

from recipes.sync import (
    STM,
    Cache,
    Client,
    ConfigStore,
    Election,
    HotConfig,
    Job,
    Put,
    Queue,
    Session,
    Topic,
    Txn,
    Work,
    WorkJob,
)
from tests.support.waiting import until

SECONDS = 30

calls: list[bool] = []
"""For each call of the model's code, whether an event loop was running on its thread."""


def note() -> str:
    calls.append(asyncio._get_running_loop() is not None)
    return "noted"


class Letter(BaseModel):
    to: str
    stamp: str = Field(default_factory=note)

    @field_validator("to")
    @classmethod
    def deliverable(cls, to: str) -> str:
        note()
        return to

    @property
    def address(self) -> str:
        note()
        return self.to

    @field_serializer("to")
    def written(self, to: str) -> str:
        note()
        return to


@pytest.fixture
def letter() -> Iterator[Letter]:
    made = Letter(to="ada")
    calls.clear()
    yield made
    assert calls, "the model's code did not run"
    assert not any(calls), "the model's code ran on an event loop"


def through_a_queue(client: Client, letter: Letter) -> None:
    queue = Queue(client, "mail")
    queue.put(letter)
    queue.put_many([{"nested": letter}])

    def send(job: Job) -> None:
        queue.stop()
        job.ack(then=[Put("sent", job.json(Letter))])

    queue.run(send)
    assert client.get("sent") is not None


def through_a_pool(client: Client, letter: Letter) -> None:
    pool = Work(client, "mail")
    submitted = pool.submit(letter)

    def send(job: WorkJob) -> None:
        pool.stop()
        job.set_result(job.json(Letter))

    pool.run(send)
    assert Letter.model_validate_json(pool.result(submitted, timeout=SECONDS)) == letter


def through_an_election(client: Client, letter: Letter) -> None:
    with Election(client, "postmaster").lead(letter) as leadership:
        leadership.proclaim(letter)


def through_a_configuration(client: Client, letter: Letter) -> None:
    ConfigStore(client, "app").publish(letter)
    client.put("app", '{"to": "bob", "unknown": 1}')
    client.put("app", "{")
    with HotConfig(client, "app", model=Letter) as config:
        assert config.current.to == "bob"
        changed = threading.Event()
        config.on_change("address")(lambda old, new: changed.set())
        config.publish(letter)
        assert changed.wait(SECONDS)
        config.stage(letter.model_copy(update={"to": "eve"}), percent=99.9999)
        config.wait_for(lambda current: current.to == "eve", timeout=SECONDS)


USES: dict[str, Callable[[Client, Letter], object]] = {
    "put": lambda client, letter: client.put("k", letter),
    "txn": lambda client, letter: client.txn(then=[Put("a", letter), Txn(otherwise=[Put("b", [letter])])]),
    "stm": lambda client, letter: STM(client).run(lambda transaction: transaction.put("k", letter)),
    "publish": lambda client, letter: Topic(client, "mail").publish(letter),
    "publish_many": lambda client, letter: Topic(client, "mail").publish_many([letter]),
    "configuration": through_a_configuration,
    "queue": through_a_queue,
    "pool": through_a_pool,
    "election": through_an_election,
}


@pytest.mark.parametrize("use", USES)
def test_blocking_recipes_validate_and_serialize_models_off_the_event_loop(
    client: Client, letter: Letter, use: str
) -> None:
    USES[use](client, letter)


def test_leases_are_renewed_while_a_wait_for_predicate_blocks(client: Client) -> None:
    """Conditions, strategies and logging handlers do run on the loop of the blocking recipes."""
    with Session(client, ttl=6) as session, Cache(client, "k/") as cache:
        clock = session._inner._clock
        assert clock is not None

        def blocks_until_renewed(_: Cache) -> bool:
            before = clock.acknowledged_at
            while clock.acknowledged_at == before and session.remaining > 0:
                time.sleep(0.02)
            return True

        cache.wait_for(blocks_until_renewed)
        session.check()


def test_config_change_during_a_slow_validation_is_applied_after_it(client: Client) -> None:
    entered, go_on = threading.Semaphore(0), threading.Semaphore(0)

    class Slow(BaseModel):
        size: int

        @field_validator("size")
        @classmethod
        def wait(cls, size: int) -> int:
            if size % 2:
                entered.release()
                assert go_on.acquire(timeout=SECONDS)
            return size

    def overtake(size: int) -> None:
        assert entered.acquire(timeout=SECONDS)
        # Other calls still work while the validator is blocked.
        revision = client.put("app", {"size": size}).revision
        until(lambda: config._inner._mirror.revision >= revision)
        go_on.release()

    client.put("app", {"size": 1})
    config = HotConfig(client, "app", model=Slow)
    with ThreadPoolExecutor(1) as pool:
        overtaking = pool.submit(overtake, 2)
        with config:
            overtaking.result()
            config.wait_for(lambda settings: settings.size == 2, timeout=SECONDS)
            client.put("app", {"size": 3})
            overtake(4)
            config.wait_for(lambda settings: settings.size == 4, timeout=SECONDS)
