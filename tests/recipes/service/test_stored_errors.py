"""No record in the store has the credentials of a URL that an error has quoted."""

from __future__ import annotations

import pytest

from recipes import Client, Once, Queue, Service, Topic
from recipes._core.problems import ProblemReporter
from recipes._runtime.loggers import get_logger
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio

KEY = "k3y"
FAILURE = f"401 for https://maps/geocode?city=Bern&key={KEY}"
STORED = b"401 for https://maps/geocode?city=Bern&key=<secret>"


async def check_store(kv: Client) -> None:
    async def values() -> bytes:
        return b"".join(item.value for item in await kv.range("", prefix=True))

    async def has_error() -> bool:
        return b"401 for" in await values()

    await eventually(has_error)
    assert STORED in await values()
    assert f"key={KEY}".encode() not in await values()


@pytest.mark.parametrize("kind", ["task", "message", "batch"])
async def test_exception_of_a_handler(kv: Client, endpoint: str, namespace: str, kind: str) -> None:
    svc = Service("shop", endpoints=endpoint, namespace=namespace)

    async def fail(city: object) -> None:
        raise OSError(FAILURE) from ConnectionError(FAILURE)

    async def fail_batch(cities: list[str]) -> None:
        await fail(cities)

    if kind == "task":
        await svc.task(max_tries=1, timeout=60)(fail).enqueue("Bern")
    elif kind == "message":
        svc.subscribe("cities", max_tries=1, timeout=60)(fail)
    else:
        svc.subscribe("cities", max_tries=1, timeout=60, batch=2)(fail_batch)
    async with svc:
        await svc.publish("cities", "Bern")
        await check_store(kv)


@pytest.mark.parametrize("method", ["nack", "reject"])
async def test_reason_of_a_job(kv: Client, method: str) -> None:
    queue = Queue(kv, "cities")
    await queue.put("Bern")
    async with queue.consumer() as consumer:
        await getattr(await consumer.claim(), method)(FAILURE)
    await check_store(kv)


async def test_reason_of_a_delivery(kv: Client) -> None:
    topic = Topic(kv, "cities")
    async with topic.consume("shop") as group:
        await topic.publish("Bern")
        await (await anext(aiter(group))).reject(FAILURE)
    await check_store(kv)


async def test_failure_of_once(kv: Client) -> None:
    with pytest.raises(OSError, match=KEY):
        async with Once(kv, "import"):
            raise OSError(FAILURE)
    await check_store(kv)


async def test_cause_of_a_problem(kv: Client, endpoint: str, namespace: str) -> None:
    async with Service("shop", endpoints=endpoint, namespace=namespace) as svc:
        reporter = ProblemReporter(svc.client, get_logger("recipes.service"), "function_failing", "the geocoder")
        reporter.report(FAILURE, "renew the key")
        await check_store(kv)
