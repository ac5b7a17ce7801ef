"""A call of an async service uses its arguments as they were when it was made, however late it is awaited."""

from __future__ import annotations

import asyncio

import pytest

from recipes import Queue, Topic

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]


@pytest.mark.parametrize("method", ["publish", "prepare_publish"])
async def test_message_keeps_its_value_and_headers(svc, kv, method):
    reused = {"user": "ada"}
    call = getattr(svc, method)("logins", reused, headers=reused)
    reused["user"] = "bob"
    result = await call
    if method == "prepare_publish":
        await svc.client.txn(then=[result])
    (message,) = await Topic(kv, "logins").messages()
    assert message.json() == message.headers == {"user": "ada"}


async def test_invalid_message_is_rejected_only_when_it_is_awaited(svc):
    calls = [svc.publish("logins", object()), svc.publish("logins", "ada", headers=[("user", "ada")])]
    assert list(map(type, await asyncio.gather(*calls, return_exceptions=True))) == [TypeError, TypeError]


@pytest.mark.parametrize(("method", "argument"), [("enqueue", 1), ("enqueue_many", [(1,)]), ("prepare", 1)])
async def test_job_keeps_its_headers(svc, task, kv, method, argument):
    headers = {"user": "ada"}
    call = getattr(task.options(headers=headers), method)(argument)
    headers["user"] = "bob"
    result = await call
    if method == "prepare":
        await svc.client.txn(then=[result])
    async with Queue(kv, task.name).consumer() as consumer:
        job = await anext(consumer)
        await job.ack()
    assert job.headers == {"user": "ada"}


async def test_schedule_keeps_its_headers(task, kv):
    headers = {"user": "ada"}
    call = task.options(headers=headers).schedule("hourly", 3600, args=(1,))
    headers["user"] = "bob"
    await call
    assert any(b'"ada"' in item.value for item in await kv.range("", prefix=True))
