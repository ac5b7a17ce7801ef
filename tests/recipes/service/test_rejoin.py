"""What a service sends when it has lost its lease, and joins its wait lists and groups again."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from recipes import Client, Put, Service
from recipes.client.transport import watch
from recipes.client.transport.channel import Channel
from recipes.jobs.cron.keys import CRON_WORKERS
from recipes.jobs.cron.worker_list import ON_DUTY, WorkerList
from recipes.jobs.queue.keys import QUEUES
from tests.support.clock import NEVER
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio

TASKS = 4
JOBS = 4


def new_handler() -> Callable[[], object]:
    async def handle() -> None:
        pass

    return handle


def count_requests(service: Service, monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Return a list that receives the service's calls and its requests for new watches."""
    sent: list[bytes] = []
    unary, send = Channel.unary, watch._send

    def count_call(channel: Channel, path: bytes, message: bytes, *args: object, **options: object) -> object:
        if channel is service.client._core.channel:
            sent.append(message)
        return unary(channel, path, message, *args, **options)

    def count_watch(stream: object, request: object) -> None:
        if request.HasField("create_request"):
            sent.append(request.create_request.key)
        send(stream, request)

    monkeypatch.setattr(Channel, "unary", count_call)
    monkeypatch.setattr(watch, "_send", count_watch)
    monkeypatch.setattr(watch, "LEARN_SECONDS", NEVER)
    return sent


async def test_standby_rejoins_with_a_few_requests_per_handler_and_stays_off_duty(
    kv: Client, endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lists: list[WorkerList] = []
    stay_listed = WorkerList.stay_listed

    async def join_behind_others(entry: WorkerList) -> None:
        await kv.txn(then=[Put(f"{entry._prefix}{number:016x}", "another") for number in range(ON_DUTY)])
        lists.append(entry)
        await stay_listed(entry)

    monkeypatch.setattr(WorkerList, "stay_listed", join_behind_others)
    service = Service("web", endpoints=endpoint, namespace=namespace, ttl=600)
    for number in range(TASKS):
        service.task(name=f"task{number}")(new_handler())
    for number in range(JOBS):
        service.cron("0 3 29 2 *", name=f"job{number}")(new_handler())

    async def leases() -> list[int]:
        keys = [*await kv.range(QUEUES, prefix=True), *await kv.range(CRON_WORKERS, prefix=True)]
        return [key.lease_id for key in keys if key.lease_id]

    async def has_joined() -> bool:
        has_keys = len(await leases()) == TASKS + JOBS
        # Each cron job has a list of workers, and so does the task scheduler.
        return has_keys and sum(entry.is_listed for entry in lists) == JOBS + 1

    async with service:
        await eventually(has_joined)
        [lease] = set(await leases())
        sent = count_requests(service, monkeypatch)
        await service.client.revoke_lease(lease)
        await eventually(has_joined)
        requests = sent.copy()
    assert [request for request in requests if b"fires." in request and CRON_WORKERS.encode() not in request] == []
    assert len(requests) <= 6 * (TASKS + JOBS), len(requests)
