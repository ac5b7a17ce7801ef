"""``queue``: lists work queues and manages their dead letters.

The state ``failing`` considers up to five of the latest failures. Dead letters count as failures too, if at least three
jobs were dead-lettered in the last 15 minutes, and the queue has at most 10,000 of them. In a long queue, retries are
counted only among the jobs that are due first.
"""

from __future__ import annotations

from functools import partial

from recipes._core.quantities import length, many, size
from recipes._runtime.kvctl_command import kvctl_command
from recipes.client.client import Client
from recipes.ctl.admin.deletion import run_delete
from recipes.ctl.admin.namespaces import listed, warn_of_unknown_queue
from recipes.ctl.core.application import Record, connected, one_name, print_outcome, show
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.inventory.alerts.queue_causes import causes, last_error
from recipes.ctl.inventory.backlogs.queue_state import QueueState
from recipes.ctl.inventory.backlogs.queues import queue_names
from recipes.ctl.inventory.backlogs.task_results import TaskResults, read_task_results
from recipes.ctl.inventory.live.queue_activity import read_states
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.ctl.operations.jobs import discard_dead, retry_dead, run_retries_now
from recipes.jobs.queue.queue import DEAD_ITEMS_MAX, Queue
from recipes.jobs.queue.store import QueueStore

COLUMNS = ("queue", "ready", "delayed", "claimed", "dead", "waiting", "retrying", "oldest", "state")
HEADINGS = {"ready": "queued", "claimed": "running", "waiting": "idle"}


def run(invocation: Invocation) -> None:
    """Print all queues, or one queue's dead letters."""
    name = one_name(invocation, "queue")
    if name is None:
        _print_queues(invocation)
    else:
        _print_dead_letters(invocation, name)


def _print_queues(invocation: Invocation) -> None:
    record = _record if invocation.printer().name == "json" else partial(_row, is_terminal=invocation.stdout.isatty())

    async def read(client: Client) -> list[Record]:
        states = await read_states(client, await queue_names(client))
        results = await read_task_results(client, list(states))
        return [record(name, state, results[name]) for name, state in states.items()]

    show(invocation, listed(invocation, RecipeKind.QUEUE, read), COLUMNS, HEADINGS)


def _print_dead_letters(invocation: Invocation, name: str) -> None:
    records = listed(invocation, RecipeKind.QUEUE, lambda client: _dead(client, name), name)
    show(invocation, records, ("id", "priority", "tries", "error", "value", "headers"))
    if len(records) == DEAD_ITEMS_MAX:
        command = kvctl_command(
            "queue jobs", name, flags=["--state", "dead"], namespace=invocation.flags.text("namespace")
        )
        invocation.eprint(f"These are the first {DEAD_ITEMS_MAX} dead letters. To page through all: {command}")


def retry(invocation: Invocation) -> None:
    """Requeue a queue's dead letters, or end the backoff of its waiting retries."""
    if not invocation.words:
        raise bad_args("queue retry requires a queue name, optionally followed by dead letter IDs")
    name, *ids = invocation.words
    if invocation.flags.on("waiting"):
        _retry_waiting(invocation, name, ids)
        return
    count = connected(invocation, lambda client: retry_dead(QueueStore(client, name), ids))
    if not count:
        warn_of_unknown_queue(invocation, name)
    if count < len(set(ids)):
        raise CommandError(EXIT_ERROR, f"{count} of {len(set(ids))} requeued: the rest are not dead letters of {name}")
    invocation.line(f"{name}: {count} put back")


def _retry_waiting(invocation: Invocation, name: str, ids: list[str]) -> None:
    count = connected(invocation, lambda client: run_retries_now(QueueStore(client, name), ids))
    if not count:
        warn_of_unknown_queue(invocation, name)
    if count < len(set(ids)):
        raise CommandError(
            EXIT_ERROR, f"{count} of {len(set(ids))} made due: the rest are not waiting retries of {name}"
        )
    invocation.line(f"{name}: {many(count, 'retry is', 'retries are')} due now")


def delete(invocation: Invocation) -> None:
    """Delete a queue, or only its dead letters."""
    if not invocation.flags.on("dead"):
        run_delete(invocation, "queue", lambda client, name, force: Queue(client, name).delete(force=force))
        return
    (name,) = invocation.expect_words(1, f"expected one queue name: {invocation.command.use_line}")
    count = connected(invocation, lambda client: discard_dead(QueueStore(client, name)))
    if not count:
        warn_of_unknown_queue(invocation, name)
    print_outcome(invocation, f"{name}: {many(count, 'dead letter')} discarded", {"queue": name, "discarded": count})


def _row(name: str, state: QueueState, results: TaskResults, *, is_terminal: bool) -> Record:
    """Return a queue's table row. The table counts each job once, like the console."""
    described = []
    for cause in causes(name, state):
        separator = " " if cause.name == "paused" else ": "
        described.append(cause.name + (separator + cause.detail if cause.detail else ""))
    # Replace the state "ok" with "retrying" only on a terminal, because scripts may expect "ok" for such a queue.
    if is_terminal and state.retrying and not described:
        described = ["retrying"]
    if state.retries.error and not state.is_failing:
        described = [*(described or ["ok"]), f"last error: {last_error(state)}"]
    if results.number:
        kept = f"keeps {many(results.number, 'result')} (about {size(results.size_bytes)})"
        described = [*(described or ["ok"]), kept]
    return _record(name, state, results) | {
        "ready": state.counts.queued,
        "delayed": state.scheduled,
        "retrying": f"{state.retrying}+" if state.retries.is_partial else state.retrying,
        "oldest": length(max(1, state.waiting_seconds)).replace(" ", "") if state.counts.queued else None,
        "state": ", ".join(described) or "ok",
    }


def _record(name: str, state: QueueState, results: TaskResults) -> Record:
    """Return a queue's record for scripts, which rely on the overlapping counts of ``QueueStats``."""
    counts = state.counts
    pause = counts.pause
    found = list(causes(name, state))
    names = [pause.description if pause and cause.name == "paused" else cause.name for cause in found]
    return {
        "queue": name,
        "ready": counts.ready_keys,
        "delayed": counts.delayed_keys,
        "claimed": counts.running,
        "dead": counts.dead,
        "waiting": counts.idle_consumers,
        "due": counts.queued,
        "not_due": counts.delayed,
        "retrying": state.retrying,
        "last_error": state.retries.error or None,
        "oldest_seconds": int(state.waiting_seconds),
        "state": ", ".join(names) or "ok",
        "causes": {cause.name: cause.text for cause in found},
        "no_worker": state.no_worker is not None,
        "paused": pause is not None,
        "paused_since": pause.since.isoformat() if pause and pause.since else None,
        "paused_by": pause.by if pause else None,
        "results": results.number,
        "results_bytes": results.size_bytes,
    }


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
