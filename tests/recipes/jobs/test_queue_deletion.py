"""Deleting a queue or a pool, from the library and from ``kvctl``."""

from __future__ import annotations

import asyncio

import pytest

from recipes import Client, InUseError, Job, Lock, Queue, SessionLostError, Work, WorkJob
from tests.recipes.ctl.inventory.commands import kvctl
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

SECONDS = 60


async def all_keys(kv: Client) -> set[str]:
    return {item.key for item in await kv.range("", prefix=True)}


async def fill(work: Work) -> None:
    """Leave a result, a dead letter, a call of its hook, and ready, delayed and addressed jobs."""
    await work.queue.put_many(["done", "dead"])
    async with work.worker("ada") as jobs:
        await (await jobs.next(timeout=SECONDS)).ack()
        await (await jobs.next(timeout=SECONDS)).reject("no")
    await work.submit("ready", id="named")
    await work.submit("addressed", worker="ada")
    await work.queue.put("later", delay=3600)
    await Queue(work._client, f"on_dead_letter.{work.name}").put("a pending call")


async def test_work_pool_delete_removes_all_its_keys_and_no_others(kv: Client) -> None:
    for name in ("mail2", "mail.eu", "mailA", "mai"):
        await fill(Work(kv, name))
    await Queue(kv, "on_dead_letter.mail@billing").put("belongs to a consumer group")
    neighbours = await all_keys(kv)
    await fill(Work(kv, "mail"))
    own = await all_keys(kv) - neighbours
    assert await Work(kv, "mail").delete() == len(own)
    assert await all_keys(kv) == neighbours
    assert await Work(kv, "mail").delete() == 0


async def test_deleting_a_pool_leaves_a_lock_of_a_similar_name_held(kv: Client) -> None:
    await fill(Work(kv, "mail"))
    await kv.put("work/mail/status", "paused")
    async with Lock(kv, "work/mail") as held:
        await Work(kv, "mail").delete()
        assert await kv.txn(when=[held.guard()])
    assert await all_keys(kv) == {"work/mail/status"}


async def test_queue_delete_removes_all_its_keys_and_no_others(kv: Client) -> None:
    await fill(Work(kv, "mail"))
    await Queue(kv, "mail2").put("x")
    before = await all_keys(kv)
    own = {key for key in before if key.startswith(("queues/mail/", "queues/on_dead_letter.mail/"))}
    assert await Queue(kv, "mail").delete() == len(own) == 6
    assert await all_keys(kv) == before - own


async def test_queue_delete_needs_force_while_a_job_is_claimed_and_voids_the_claim(kv: Client) -> None:
    queue = Queue(kv, "mail")
    await queue.put("x")
    async with queue.consumer() as jobs:
        job = await jobs.claim(timeout=SECONDS)
        with pytest.raises(InUseError, match="queue 'mail' has running consumers"):
            await queue.delete()
        assert await queue.delete(force=True) == 3
        with pytest.raises(SessionLostError):
            await job.nack(delay=1)
    assert not await all_keys(kv)


@pytest.mark.parametrize("kind", [Queue, Work])
async def test_queue_delete_needs_force_with_idle_workers_which_keep_running(
    kv: Client, kind: type[Queue | Work]
) -> None:
    queue, recipe = Queue(kv, "mail"), kind(kv, "mail")
    handled: asyncio.Queue[Job | WorkJob] = asyncio.Queue()

    async def both_wait() -> bool:
        return (await queue.stats()).waiting == 2

    async with asyncio.timeout(SECONDS), asyncio.TaskGroup() as workers:
        for _ in range(2):
            workers.create_task(recipe.run(handled.put))
        await eventually(both_wait)
        with pytest.raises(InUseError):
            await recipe.delete()
        assert await recipe.delete(force=True) >= 2
        await queue.put("afterwards")
        assert (await handled.get()).text == "afterwards"
        recipe.stop()


@pytest.mark.parametrize(("group", "kind"), [("queue", "queue"), ("work", "pool")])
async def test_kvctl_delete_of_a_queue_or_pool_reports_the_removed_key_count(
    kv: Client, endpoint: str, namespace: str, group: str, kind: str
) -> None:
    async def delete(*arguments: str, code: int = 0) -> str:
        command = (group, "delete", "--namespace", namespace, *arguments)
        return "".join(await asyncio.to_thread(kvctl, endpoint, *command, code=code))

    queue = Queue(kv, "mail")
    await queue.put("x")
    async with queue.consumer() as jobs:
        await jobs.claim(timeout=SECONDS)
        assert "--force" in await delete("mail", code=1)
        assert f"expected one {kind}" in await delete("mail", "print", code=128)
        assert await delete("mail", "--force") == f"{kind} mail deleted: 3 keys removed\n"
    assert await delete("mail") == f"{kind} mail does not exist: nothing removed\n"
    assert await delete("mail", "-w", "json") == '{"deleted":0}\n'
