"""Reads the list of alerts once, for ``kvctl problems``.

The console learns some facts by watching: that a consumer is between two jobs, and on etcd when a key was written. A
single read has to ask for them.
"""

from __future__ import annotations

import asyncio
import math
import time
from typing import NamedTuple

from kvserver.errors import Code
from recipes._runtime.denied_requests import if_permitted
from recipes.client.client import Client
from recipes.client.key_ranges import to_text
from recipes.client.retry import is_transient
from recipes.ctl.inventory.alerts.alert_list import list_alerts
from recipes.ctl.inventory.alerts.cluster_alerts import NOT_CHECKED, Alert
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from recipes.ctl.inventory.alerts.monitor import Monitor
from recipes.ctl.inventory.backlogs.backlog import written_by
from recipes.ctl.inventory.backlogs.queues import is_being_claimed
from recipes.ctl.inventory.backlogs.topics import publish_times
from recipes.ctl.inventory.catalog import Catalog, Resource
from recipes.ctl.inventory.live.live_catalog import LiveCatalog
from recipes.ctl.inventory.live.queue_activity import states_in
from recipes.ctl.inventory.reading.batching import BatchingClient, read_together
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.ctl.inventory.workers import read_problems
from recipes.errors import ClientError
from recipes.pubsub.keys import TopicKeys
from recipes.service.monitoring.problem_record import ProcessProblem


class Diagnosis(NamedTuple):
    """What one read has found.

    Attributes:
        alerts: The list that the console shows.
        reports: What the processes of exactly this namespace report. They are read directly, because a user who has
            only a token may be allowed to read them, but not to list the keys.
        error: Why ``reports`` could not be read. If another read fails, an alert says so.
    """

    alerts: list[Alert]
    reports: list[ProcessProblem]
    error: ClientError | None


async def diagnose(connection: ClusterAccess, client: Client, service: str | None) -> Diagnosis:
    """Check the cluster, and the namespaces that start with that of ``client``. ``service`` limits the reports."""
    namespace = to_text(client.namespace)
    reports: list[ProcessProblem] = []
    failure = live = None
    try:
        reports = await read_problems(client, service)
    except ClientError as error:
        if not is_transient(error) and error.code != Code.PERMISSION_DENIED:
            raise
        failure = error
    monitor = Monitor(connection)
    try:
        # Poll the members before the scan. Running both concurrently would make the members look slow.
        await monitor.refresh()
        async with connection.client() as root:
            if failure is None or not is_transient(failure):
                live = LiveCatalog(root, prefix=client.namespace)
                await _load(root, live)
            found = await list_alerts(root, monitor, live, namespace)
    finally:
        await monitor.close()
    if namespace[-1:].isalnum():
        advice = "Their keys are recognized only in a namespace that ends in a separator, such as a slash."
        what = f"The queues, topics, cron jobs and instances of the namespace {namespace} were not checked"
        found.append(Alert("info", what, advice, kind=NOT_CHECKED))
    return Diagnosis(found, reports, failure)


async def _load(root: Client, live: LiveCatalog) -> None:
    """Fill the catalog. If that fails, the catalog says why."""
    try:
        await live.load()
        await _date_messages(root, live.catalog)
        await _find_consumers(BatchingClient(root), live.catalog)
    except ClientError as error:
        live.problem = error.message


async def _date_messages(root: Client, catalog: Catalog) -> None:
    topics = catalog.all(RecipeKind.TOPIC)
    recorded = await written_by(root, sorted({revision for topic in topics for revision in topic.backlog.revisions}))

    async def date(root: Client, topic: Resource) -> None:
        waiting = [shard for shards in topic.backlog.shards.values() for shard in shards]
        client = root.namespaced(topic.namespace)
        topic.backlog.written |= await publish_times(client, TopicKeys(topic.name), waiting)

    await read_together(root, [one for one in topics if recorded.keys().isdisjoint(one.backlog.revisions)], date)


async def _find_consumers(root: Client, catalog: Catalog) -> None:
    async def find(queue: Resource) -> None:
        if await if_permitted(is_being_claimed(root.namespaced(queue.namespace), queue.name), False):
            # Setting the time to infinity makes the consumer count as recently seen, however long the remaining reads
            # take.
            queue.consumer_seen_at = math.inf

    states = states_in(catalog, time.time())
    await asyncio.gather(*(find(queue) for queue, state in states.items() if state.no_worker is not None))
