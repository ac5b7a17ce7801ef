"""Reports a message that keeps failing in a group with ``max_tries=None``, where no dead letter would show it."""

from __future__ import annotations

import shlex

from recipes._base.loggers import get_logger
from recipes._core.problems import ProblemReporter
from recipes.client.client import Client
from recipes.pubsub.consumer_group.backlog import Backlog

logger = get_logger("recipes.groupsubscriber")

LASTING_TRIES = 5
"""The number of failed attempts after which a failure is a problem. By default, it would be a dead letter by then."""


class FailureReport:
    """One problem for all shards of a member, since an outage of the handler's database affects them all."""

    def __init__(self, client: Client, topic: str, group: str) -> None:
        self._problem = ProblemReporter(client, logger, "message_failing", f"group {group!r} of topic {topic!r}")
        self._names = (topic, group)
        self._failing: dict[Backlog, str] = {}
        self._reported: str | None = None

    def check(self, backlog: Backlog) -> None:
        """Begin, update or end the problem, after a shard's messages have changed."""
        if (message_id := backlog.tried(LASTING_TRIES)) is not None:
            self._failing[backlog] = message_id
            self._report()
        elif self._failing.pop(backlog, None) is not None and not self._report():
            self._problem.clear()

    def forget(self, backlog: Backlog) -> None:
        """Leave a shard's failures to its next owner."""
        if self._failing.pop(backlog, None) is not None and not self._report():
            self._problem.discard()

    def _report(self) -> bool:
        """Report one of the failing messages, unless it is the same as before. Return whether there is one."""
        message_id = next(iter(self._failing.values()), None)
        if message_id is not None and message_id != self._reported:
            command = shlex.join(["kvctl", "topics", "skip", *self._names, message_id])
            self._problem.report(
                f"message {message_id} has failed at least {LASTING_TRIES} times, and the later messages of its key "
                "are waiting for it",
                f"fix the handler's error, which is in the log, or dead-letter the message: {command}",
            )
        self._reported = message_id
        return message_id is not None
