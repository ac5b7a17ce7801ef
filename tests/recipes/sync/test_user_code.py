"""Application code of a blocking program runs neither on the thread that renews leases nor beside an event loop."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator

import pytest
from pydantic import BaseModel, Field, field_serializer, field_validator

from recipes.sync import STM, Cache, Client, Election, Job, Put, Queue, Session, Topic, Txn, Work, WorkJob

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


USES: dict[str, Callable[[Client, Letter], object]] = {
    "put": lambda client, letter: client.put("k", letter),
    "txn": lambda client, letter: client.txn(then=[Put("a", letter), Txn(otherwise=[Put("b", [letter])])]),
    "stm": lambda client, letter: STM(client).run(lambda transaction: transaction.put("k", letter)),
    "publish": lambda client, letter: Topic(client, "mail").publish(letter),
    "publish_many": lambda client, letter: Topic(client, "mail").publish_many([letter]),
    "queue": through_a_queue,
    "pool": through_a_pool,
    "election": through_an_election,
}


@pytest.mark.parametrize("use", USES)
def test_models_are_read_and_written_off_the_loop(client: Client, letter: Letter, use: str) -> None:
    USES[use](client, letter)


def test_leases_are_renewed_while_a_condition_blocks(client: Client) -> None:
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
