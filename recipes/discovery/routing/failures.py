"""The table of failures: whose fault each is, and what follows from it.

An adapter only maps its library's exceptions to a row. :class:`recipes.discovery.routing.retry_policy.Attempts` acts on
the row.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum, StrEnum


class Fault(StrEnum):
    """Who caused a failure."""

    INSTANCE = "instance"
    CALLER = "caller"
    UNKNOWN = "unknown"


class Sent(StrEnum):
    """Whether the instance received the request."""

    NO = "no"
    MAYBE = "maybe"
    YES = "yes"


class Retried(StrEnum):
    """Whether another attempt follows. A call is *repeatable* if it is idempotent and its body can be sent again."""

    ALWAYS = "always"
    IF_REPEATABLE = "if repeatable"
    NEVER = "never"


class Failure(Enum):
    """Why an attempt failed. The integrations reference has the same rows."""

    CONNECT_FAILED = (
        "connecting or the TLS handshake failed or timed out, or the registered address is invalid",
        Fault.INSTANCE,
        Sent.NO,
        Retried.ALWAYS,
    )
    NO_RESPONSE = (
        "the connection was lost, a read or write timed out, or the response was truncated or malformed",
        Fault.INSTANCE,
        Sent.MAYBE,
        Retried.IF_REPEATABLE,
    )
    ERROR_STATUS = ("the status is 502, 503 or 504", Fault.INSTANCE, Sent.YES, Retried.NEVER)
    DEADLINE_EXCEEDED = (
        "the call's deadline expired, and the instance had at least half of the time",
        Fault.INSTANCE,
        Sent.MAYBE,
        Retried.NEVER,
    )
    DEADLINE_SPENT = (
        "the call's deadline expired during a streamed upload, or was mostly spent before the instance was contacted",
        Fault.CALLER,
        Sent.MAYBE,
        Retried.NEVER,
    )
    POOL_FULL = (
        "the caller's connection pool stayed full, or its process has no file descriptor left",
        Fault.CALLER,
        Sent.NO,
        Retried.NEVER,
    )
    INVALID_REQUEST = ("the HTTP library rejected the request", Fault.CALLER, Sent.MAYBE, Retried.NEVER)
    UPLOAD_FAILED = (
        "the generator or file of the request body raised an exception",
        Fault.CALLER,
        Sent.MAYBE,
        Retried.NEVER,
    )
    CANCELLED = ("the call was cancelled, or interrupted by a signal", Fault.CALLER, Sent.MAYBE, Retried.NEVER)
    OTHER = ("any other exception was raised", Fault.UNKNOWN, Sent.MAYBE, Retried.NEVER)

    def __init__(self, description: str, fault: Fault, sent: Sent, retried: Retried) -> None:
        self.description = description
        self.fault = fault
        self.sent = sent
        self.retried = retried

    @property
    def counts(self) -> bool:
        """Whether this failure counts toward ejecting the instance."""
        return self.fault is Fault.INSTANCE

    @property
    def is_outage(self) -> bool:
        """Whether ``http_status`` returns 503. An instance that hangs also makes calls time out in the pool."""
        return self.fault is Fault.INSTANCE or self in (Failure.POOL_FULL, Failure.DEADLINE_SPENT)


def causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an error and those that led to it.

    They include an unrelated error that the caller is handling, so they never prove that a request was not sent.
    """
    seen: set[int] = set()
    cause: BaseException | None = error
    while cause is not None and id(cause) not in seen:
        yield cause
        seen.add(id(cause))
        cause = cause.__cause__ or cause.__context__
