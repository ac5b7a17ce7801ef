"""``queue pause`` and ``queue resume``."""

from __future__ import annotations

from recipes.client.client import Client
from recipes.ctl.admin.namespaces import warn_of_unknown_queue
from recipes.ctl.core.application import connected, print_outcome
from recipes.ctl.core.invocation import Invocation
from recipes.jobs.queue.pause import pause_queue, resume_queue
from recipes.jobs.queue.store import QueueStore


def pause(invocation: Invocation) -> None:
    """Stop a queue's consumers from claiming items."""
    name = _queue_name(invocation)

    async def write(client: Client) -> None:
        store = QueueStore(client, name)
        earlier = await pause_queue(store)
        text = "paused" if earlier is None else f"already {earlier.description}"
        print_outcome(invocation, f"{name}: {text}", {"queue": name, "paused": True, "changed": earlier is None})

    warn_of_unknown_queue(invocation, name)
    connected(invocation, write)


def resume(invocation: Invocation) -> None:
    """Let a queue's consumers claim items again."""
    name = _queue_name(invocation)
    was_paused = connected(invocation, lambda client: resume_queue(QueueStore(client, name)))
    if not was_paused:
        warn_of_unknown_queue(invocation, name)
    text = "resumed" if was_paused else "was not paused"
    print_outcome(invocation, f"{name}: {text}", {"queue": name, "paused": False, "changed": was_paused})


def _queue_name(invocation: Invocation) -> str:
    return invocation.expect_words(1, f"queue {invocation.command.name} takes one queue name")[0]
