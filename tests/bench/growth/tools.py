"""The rows of ``kvctl`` and the console."""

from __future__ import annotations

import asyncio

from recipes import ConfigStore, Queue, Topic
from recipes.ctl.console.pages import configurations, queues
from recipes.ctl.console.request_context import RequestContext, ShowPage
from recipes.ctl.console.sessions import UserSession
from recipes.ctl.console.urls import Query
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from recipes.ctl.inventory.alerts.diagnosis import diagnose
from tests.bench.growth.row import LINEAR, Operation, Row
from tests.bench.growth.trial import PASSWORD, USER, Trial

NAMESPACE = "shop/"
PREFIXES = (NAMESPACE,)

REASON = "Up to 32 items share a txn."


def access(trial: Trial, user: str = USER) -> ClusterAccess:
    return ClusterAccess((trial.endpoint,), user=user, password=PASSWORD)


def page(trial: Trial, show: ShowPage, user: str = USER) -> Operation:
    session = UserSession(access(trial, user), user, "")
    return lambda: show(RequestContext("/", Query(f"in={NAMESPACE}"), session, session.monitor))


async def add_queues(trial: Trial, size: int) -> None:
    client = trial.other.namespaced(NAMESPACE)
    await asyncio.gather(*(Queue(client, f"queue-{number}").put("x") for number in range(size)))


async def add_topics(trial: Trial, size: int) -> None:
    for number in range(size):
        topic = Topic(trial.other.namespaced(NAMESPACE), f"topic-{number}")
        async with topic.consume("group", shards=1):
            pass
        await topic.publish("x")


async def find_problems(trial: Trial, size: int) -> Operation:
    await trial.elsewhere(add_queues(trial, size))
    await trial.elsewhere(add_topics(trial, size))
    # The row acts as root, because other users may not read the members' status.
    connection = access(trial, "root")
    client = connection.client().namespaced(NAMESPACE)

    async def operation() -> None:
        assert (await diagnose(connection, client, None)).error is None

    return operation


async def list_queues(trial: Trial, size: int) -> Operation:
    await trial.elsewhere(add_queues(trial, size))
    return page(trial, queues.show)


async def list_configurations(trial: Trial, size: int) -> Operation:
    for number in range(size):
        await trial.elsewhere(ConfigStore(trial.other, f"{NAMESPACE}app-{number}").publish({"size": number}))
    # The row acts as root, because the console's catalog first tries to read the whole store.
    show = page(trial, configurations.show, "root")
    await show()
    return show


ROWS = [
    Row("kvctl problems", "queues and topics", 20, find_problems, LINEAR, 6, repeats=1, reason=REASON),
    Row("the console's list of queues", "queues", 20, list_queues, LINEAR, 3, reason=REASON),
    Row("the console's list of configurations", "configurations", 10, list_configurations, LINEAR, 3, reason=REASON),
]
