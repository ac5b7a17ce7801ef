"""Reads a subscriber's messages, and a client's reports of erased messages."""

from __future__ import annotations

from recipes import Client, Message, Subscriber
from recipes.client.lease_clock import now

SECONDS = 60


async def texts(subscriber: Subscriber, count: int) -> list[str]:
    found = []
    for _ in range(count):
        message = await subscriber.next(SECONDS)
        assert isinstance(message, Message), message
        found.append(message.text)
    return found


async def erased_topics(kv: Client) -> list[str]:
    await kv._core.unfinished.wait()
    problems = [report.problem for report in kv._problems.current(now())]
    return sorted(problem.subject for problem in problems if problem.kind == "messages_erased")
