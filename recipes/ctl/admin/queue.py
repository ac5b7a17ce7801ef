"""``queue``: lists work queues and manages their dead letters."""

from __future__ import annotations

import shlex

from kvserver.system.textfile import readable
from recipes.client.client import Client
from recipes.client.types import Json
from recipes.ctl.admin.deletion import run_delete
from recipes.ctl.admin.namespaces import listed
from recipes.ctl.core.application import connected, one_name, show
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.inventory.key_classifier import RecipeKind
from recipes.inventory.queue_workers import read_without_worker
from recipes.inventory.queues import queue_names, read_queues
from recipes.jobs.queue.queue import DEAD_ITEMS_MAX, Queue

Record = dict[str, Json]


def run(invocation: Invocation) -> None:
    """Print all queues, or one queue's dead letters."""
    name = one_name(invocation, "queue")
    if name is None:
        _print_queues(invocation)
    else:
        _print_dead_letters(invocation, name)


def _print_queues(invocation: Invocation) -> None:
    records = listed(invocation, RecipeKind.QUEUE, _queues)
    if invocation.printer().name != "json":
        # The table counts each item once, like the console. Scripts rely on the overlapping counts of QueueStats.
        records = [record | {"ready": record["due"], "delayed": record["not_due"]} for record in records]
    show(invocation, records, ("queue", "ready", "delayed", "claimed", "dead", "waiting", "state"))


def _print_dead_letters(invocation: Invocation, name: str) -> None:
    records = listed(invocation, RecipeKind.QUEUE, lambda client: _dead(client, name), name)
    show(invocation, records, ("id", "priority", "tries", "error", "value", "headers"))
    if len(records) == DEAD_ITEMS_MAX:
        command = f"kvctl queue jobs {shlex.quote(name)} --state dead"
        invocation.eprint(
            readable(f"These are the first {DEAD_ITEMS_MAX} dead letters. To page through all: {command}")
        )


def retry(invocation: Invocation) -> None:
    """Requeue a queue's dead letters."""
    if not invocation.words:
        raise bad_args("queue retry requires a queue name, optionally followed by dead letter IDs")
    name, *ids = invocation.words
    count = connected(invocation, lambda client: Queue(client, name).retry(*ids))
    if count < len(set(ids)):
        raise CommandError(EXIT_ERROR, f"{count} of {len(set(ids))} requeued: the rest are not dead letters of {name}")
    if not count:  # only for its hints: the name or the namespace may be wrong
        listed(invocation, RecipeKind.QUEUE, lambda client: _dead(client, name), name)
    invocation.line(f"{name}: {count} put back")


def delete(invocation: Invocation) -> None:
    """Delete a queue."""
    run_delete(invocation, "queue", lambda client, name, force: Queue(client, name).delete(force=force))


async def _queues(client: Client) -> list[Record]:
    queues = await read_queues(client, await queue_names(client))
    unattended = await read_without_worker(client, queues)
    records: list[Record] = []
    for name, counts in queues.items():
        pause = counts.pause
        states = [*([pause.description] if pause else []), *(["no worker"] if name in unattended else [])]
        records.append(
            {
                "queue": name,
                "ready": counts.ready_keys,
                "delayed": counts.delayed_keys,
                "claimed": counts.running,
                "dead": counts.dead,
                "waiting": counts.idle_consumers,
                "due": counts.queued,
                "not_due": counts.delayed,
                "state": ", ".join(states) or "ok",
                "no_worker": name in unattended,
                "paused": pause is not None,
                "paused_since": pause.since.isoformat() if pause and pause.since else None,
                "paused_by": pause.by if pause else None,
            }
        )
    return records


async def _dead(client: Client, name: str) -> list[Record]:
    return [
        {
            "id": item.id,
            "priority": item.priority,
            "tries": item.tries,
            "error": item.error,
            "value": item.value.decode(errors="replace"),
            "headers": {**item.headers},
            "enqueued_at": item.enqueued_at.isoformat() if item.enqueued_at else None,
        }
        for item in await Queue(client, name).dead_letters()
    ]
