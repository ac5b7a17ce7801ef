"""Bugs that the campaign has to catch, many of release 0.3.0. Each patch applies in the workers only."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import Any, NamedTuple
from unittest import mock

from recipes import Txn, Version
from recipes._core.blocking import owner
from recipes.jobs.cron.active_runs import ActiveRuns
from recipes.jobs.cron.worker_list import WorkerList
from recipes.jobs.queue.producing.producer import Enqueue
from recipes.jobs.queue.status import StoredJob
from recipes.jobs.queue.store import Tries

_decode = Tries.decode


class PlantedBug(NamedTuple):
    """A patch, how the violation that it has to cause begins, and whether it is for the ``Service`` processes."""

    patch: Any
    check: str
    in_service: bool = False


def _handler_as_caller() -> object:
    return owner.blocking_caller() if threading.current_thread() in owner.stand_ins else owner.current_caller()


async def _remove_all_but_the_claim(job: StoredJob, *_: object) -> bool:
    return bool(await job.store.client.txn(when=job.unchanged(), then=job.removal()[:2]))


BUGS = {
    # All asyncio tasks that run inside a blocking handler are treated as one lock holder.
    "tasks-as-one-holder": PlantedBug(
        mock.patch("recipes.locks.acquirable.current_caller", _handler_as_caller), "exclusion"
    ),
    # A lock's lease is reused although another lock has a key on it.
    "shared-lease-reused": PlantedBug(mock.patch("recipes.locks.contender.unnamed_leases", set()), "leftover"),
    # After a lost response, a put is repeated whenever the item's key is absent.
    "put-repeated": PlantedBug(
        mock.patch.object(Enqueue, "_verify", mock.AsyncMock(return_value=None)), "exactly once"
    ),
    # A hand-off ignores its receipt, so a retry after a lost response applies it again.
    "receipt-ignored": PlantedBug(
        mock.patch("recipes._core.handoff.fence", return_value=Version("none") == 0), "hand-off"
    ),
    # After a worker dies, its items are retried together like any others, so a poison item takes healthy ones with it.
    "crash-buries-neighbours": PlantedBug(
        mock.patch.object(Tries, "decode", lambda item: replace(_decode(item), running=False)), "healthy dead letter"
    ),
    # A debounced job runs without regard to the other jobs of its key.
    "debounced-jobs-unordered": PlantedBug(
        mock.patch("recipes.service.tasks.task.take_turn", mock.AsyncMock(return_value=True)),
        "debounce",
        in_service=True,
    ),
    # Cancelling a running job leaves its claim and does not notify its worker, which then acknowledges it.
    "cancel-leaves-claim": PlantedBug(
        mock.patch("recipes.jobs.queue.cancel._remove", _remove_all_but_the_claim), "cancel", in_service=True
    ),
    # A finished cron run does not delete its claim. The claim stays until its lease ends, but a service keeps renewing
    # it.
    "claim-left-on-lease": PlantedBug(
        mock.patch.object(ActiveRuns, "record_end", mock.AsyncMock()), "orphaned claim", in_service=True
    ),
    # A schedule's call is enqueued although its record has changed since it was read.
    "schedule-not-compared": PlantedBug(
        mock.patch("recipes.jobs.schedules.enqueuer.Txn", lambda _, then: Txn([], then)), "schedule", in_service=True
    ),
    # A cron worker adds itself to the list of workers only once, and not again after it loses its session.
    "worker-does-not-rejoin": PlantedBug(
        mock.patch.object(WorkerList, "stay_listed", WorkerList._hold_entry), "recovery", in_service=True
    ),
}
