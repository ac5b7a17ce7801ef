"""What each way to enqueue counts towards a queue's limit, and what a full queue still accepts."""

from __future__ import annotations

import math
from unittest.mock import AsyncMock

import pytest
import pytest_asyncio

from recipes import Client, Queue, QueueFullError
from recipes._core.backlogs import limit
from recipes._core.backlogs.limit import BacklogLimit
from recipes._core.handlers.backpressure import Refusal
from recipes._core.metadata import encode_metadata
from recipes._core.store_quota import StoreSpace
from recipes.jobs.queue.debounce import put_debounced
from recipes.jobs.queue.keys import RECEIPTS, queue_base
from recipes.jobs.queue.producing import group_commit
from recipes.jobs.queue.txn_writes import QueueWrites, check_acceptance
from tests.recipes.leases import revoke_unannounced
from tests.support.clock import NEVER
from tests.support.interceptor import Requests

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

JOB = b"x" * 100


async def hand_off(queue: Queue, id: str | None = None) -> None:
    """Commit a prepared put."""
    await queue._store.client.txn(then=[await queue.prepare_put(JOB, id=id)])


@pytest_asyncio.fixture(autouse=True)
async def _revoke_receipts(kv: Client):
    """Revoke the leases of the receipts of prepared puts, which would outlive the test."""
    yield
    for lease_id in {item.lease_id for item in await kv.range(queue_base("mail") + RECEIPTS, prefix=True)} - {0}:
        await revoke_unannounced(kv, lease_id)


async def add_to_txn(queue: Queue) -> None:
    writes = await QueueWrites.begin(queue)
    await writes.add(JOB, "row", {}, 100, 0)


WRITES = {
    "put": lambda queue: queue.put(JOB, id="job"),
    "prepare_put": hand_off,
    "debounce": lambda queue: put_debounced(queue._store, "key", JOB),
    "check": lambda queue: check_acceptance(queue, JOB),
    "txn": add_to_txn,
}


def make_full(queue: Queue, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the queue the result of a check that has found it full, and keep it from checking again."""
    monkeypatch.setattr(BacklogLimit, "refresh", AsyncMock(return_value=False))
    monkeypatch.setattr(limit, "PATIENCE_SECONDS", 0)
    queue._store.limit._conclude("the queue is full", 10)


@pytest.mark.parametrize("has_credit", [False, True])
@pytest.mark.parametrize("way", WRITES)
async def test_job_is_counted_once_with_its_size(kv: Client, way: str, has_credit: bool) -> None:
    queue = Queue(kv, "mail")
    backlog = queue._store.limit
    if has_credit:
        await backlog.gauge.ask(kv)
    await WRITES[way](queue)
    assert (backlog.state.items, backlog.state.size) == (1, len(JOB))
    # A check writes no job, and the sender of a txn may still discard it.
    assert (backlog.state.written_at > -math.inf) == (way not in ("check", "txn"))


async def test_headers_count_for_each_job_of_a_batch(kv: Client) -> None:
    queue = Queue(kv, "mail")
    headers = {"tenant": "a" * 50}
    await queue.put_many([JOB] * 3, id="batch", headers=headers)
    state = queue._store.limit.state
    assert (state.items, state.size) == (3, 3 * (len(JOB) + len(encode_metadata(headers, in_id=False))))


@pytest.mark.parametrize("way", WRITES)
async def test_full_queue_refuses_a_job_and_lets_all_but_the_sender_of_a_txn_wait(kv: Client, monkeypatch, way: str):
    queue = Queue(kv, "mail")
    await queue.put("earlier")
    make_full(queue, monkeypatch)
    monkeypatch.setattr(limit, "PATIENCE_SECONDS", NEVER)
    # Stop the limit's clock, so that a slow machine does not use up the producer's patience.
    stopped = limit.now()
    monkeypatch.setattr(limit, "now", lambda: stopped)
    waits = []
    monkeypatch.setattr(Refusal, "wait", AsyncMock(side_effect=lambda may_wait: waits.append(may_wait())))
    with pytest.raises(QueueFullError):
        await WRITES[way](queue)
    assert waits == [way != "txn"]


async def test_full_queue_accepts_a_repeated_put_but_no_new_one(kv: Client, monkeypatch) -> None:
    queue = Queue(kv, "mail")
    ids = [await queue.put(JOB), await queue.put(JOB, id="named")]
    make_full(queue, monkeypatch)
    assert [await queue.put(JOB, id=id) for id in ids] == ids
    for id in (None, "new"):
        with pytest.raises(QueueFullError):
            await queue.put(JOB, id=id)
    assert (await queue.stats()).ready == 2


async def test_full_queue_accepts_a_repeated_batch_whose_first_job_has_finished(kv: Client, monkeypatch) -> None:
    queue = Queue(kv, "mail")
    ids = await queue.put_many(["first", "second"], id="batch")
    assert (await queue.pop()).text == "first"
    make_full(queue, monkeypatch)
    assert await queue.put_many(["first", "second"], id="batch") == ids
    assert (await queue.stats()).ready == 1


async def test_full_queue_accepts_a_repeated_handoff_whose_job_has_finished(kv: Client, monkeypatch) -> None:
    queue = Queue(kv, "mail")
    await hand_off(queue, id="job")
    await queue.pop()
    make_full(queue, monkeypatch)
    await hand_off(queue, id="job")
    assert (await queue.stats()).ready == 0


async def test_put_that_has_waited_for_room_has_only_the_rest_of_its_timeout(kv: Client, monkeypatch) -> None:
    timeouts = []
    txn = Client.txn

    async def record_timeout(client, *args, **options):
        timeouts.append(options["timeout"])
        return await txn(client, *args, **options)

    monkeypatch.setattr(BacklogLimit, "admit", AsyncMock(return_value=3000))
    monkeypatch.setattr(Client, "txn", record_timeout)
    await Queue(kv, "mail").put_many([JOB] * 2, id="batch", timeout=6000)
    assert 2000 < max(timeouts) <= 3000


@pytest.mark.parametrize("knows_revision", [False, True])
async def test_first_put_reads_a_revision_only_if_the_status_has_none(kv: Client, monkeypatch, knows_revision) -> None:
    await kv.put("unrelated", "")
    monkeypatch.setattr(group_commit, "RECENT_SECONDS", NEVER)
    if not knows_revision:
        monkeypatch.setattr(limit, "store_space", AsyncMock(return_value=StoreSpace()))
    requests = Requests(kv, monkeypatch)
    await Queue(kv, "mail").put(JOB)
    assert requests.sent == ["Status" if knows_revision else "Range", "Txn"]
