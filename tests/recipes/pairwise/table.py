"""The axes of a handler, and their values.

To test a new option of a decorator, add it to :data:`OPTIONS`, and run ``python -m tests.recipes.pairwise.rows``.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

UNSET = "-"
"""The value of an axis whose feature the row does not use."""

TIMEOUT_SECONDS = 4321.0
"""A timeout that never passes by itself. The scenario fires its timer, so a slow machine fails no other attempt."""


class PlannedError(Exception):
    """What a handler raises when its row says so."""


@dataclass(frozen=True)
class Callback:
    """Stands for a function that records its calls in the journal."""

    is_async: bool


DECLARATIONS: dict[str, tuple[str, dict[str, Any]]] = {
    "task": ("task", {}),
    "debounced_running": ("task", {}),  # The second call is enqueued while the first one runs.
    # Here the second call is enqueued after the first attempt has failed, while its retry is waiting.
    "debounced_waiting": ("task", {"retry_delay": 600}),
    "subscription": ("subscribe", {}),
    "match": ("subscribe", {"match": "kind"}),
    "batch": ("subscribe", {"batch": 3}),
    "broadcast": ("subscribe", {"broadcast": True}),
    "cron": ("cron", {}),
    "match_batch": ("subscribe", {"match": "kind", "batch": 3}),
    "match_broadcast": ("subscribe", {"match": "kind", "broadcast": True}),
    "batch_broadcast": ("subscribe", {"batch": 3, "broadcast": True}),
}
"""What is declared: the decorator, and the arguments that make it this kind of handler."""

OPTIONS: dict[str, dict[str, Any]] = {
    "max_tries": {"1": 1, "2": 2, "None": None},
    "timeout": {"set": TIMEOUT_SECONDS},
    "retry_on": {"listed": (PlannedError, TimeoutError), "unlisted": LookupError},
    "concurrency": {"3": 3},
    "prefetch": {"0": 0, "8": 8},
    "on_dead_letter": {"plain": Callback(is_async=False), "async": Callback(is_async=True)},
    "keep": {"3600": 3600},
    "max_items": {"10": 10},
    "pool": {"named": "reports"},
    "group": {"named": "accounting"},
    "replay": {"True": True, "False": False},
    "prefix": {"True": True},
    "on_gap": {"plain": Callback(is_async=False), "async": Callback(is_async=True)},
    "retry": {"True": True},
    "overlap": {"wait": "wait", "allow": "allow"},
}
"""The decorators' parameters, each with its arguments by label. A row may also omit each of them."""

LOCKS: dict[str, dict[str, Any]] = {
    "below": {},
    "above": {"timeout": 600},
    "semaphore": {"limit": 2},
}
"""The arguments of ``@svc.locked``. It is written below the handler's decorator, unless the label says otherwise."""

LEFT_OUT = {
    "task": {
        "function": "The application passes the handler.",
        "name": "Every row passes it, because a partial or a callable object has no name.",
        "retry_delay": "Every row shortens it.",
    },
    "subscribe": {
        "topic": "Every row passes it.",
        "retry_delay": "Every row shortens it.",
    },
    "cron": {
        "schedule": "The scenario triggers a run, so that it need not wait for a scheduled time.",
        "zone": "It only affects the scheduled times.",
        "late": "It only affects the scheduled times.",
        "name": "Every row passes it, because a partial or a callable object has no name.",
    },
    "locked": {
        "name": "Every row passes it.",
        "skip": "It drops calls on purpose, so the oracle could not tell whether work was lost.",
        "shield": "The oracle assumes that a cancellation ends an async handler. The tests of locking cover it.",
    },
}
"""The parameters that no axis varies, and why."""

AXES: dict[str, tuple[str, ...]] = {
    "declaration": tuple(DECLARATIONS),
    # How the first attempt ends, and where the handler is at that moment, relative to its database transaction.
    "ending": ("return", "raise", "ack", "nack", "reject", "release", "timeout", "drain", "crash"),
    "moment": ("before", "claimed", "committed"),
    "service": ("async", "blocking"),
    "function": ("def", "async_def", "method", "partial", "async_object", "wrapped"),
    # The module from which the annotation of the job or the delivery is imported.
    "context": (UNSET, "async", "sync"),
    "payload": ("model", "untyped", "str", "bytes", "Message", UNSET),
    "inbox": (UNSET, "blocking", "async", "django"),
    "key": (UNSET, "same"),
    "locked": (UNSET, *LOCKS),
    "around": (UNSET, "plain", "async"),
    # The service's own limit on concurrency, for all handlers together.
    "slots": (UNSET, "1"),
    **{name: (UNSET, *values) for name, values in OPTIONS.items()},
}

DEBOUNCED = ("debounced_running", "debounced_waiting")
TASKS = ("task", *DEBOUNCED)
GROUPS = ("subscription", "match", "batch")
PLAIN = ("def", "method", "partial")
ASYNC = ("async_def", "async_object")
INBOXES = ("blocking", "async", "django")
SETTLING = ("ack", "nack", "reject", "release")


class Row(dict[str, str]):
    """One value for each axis."""

    def has(self, axis: str) -> bool:
        """Return whether the row uses an optional feature."""
        return self[axis] != UNSET

    @property
    def runs_on_thread(self) -> bool:
        """Whether the handler's code runs on a thread, which cannot be cancelled."""
        return self["function"] in PLAIN or self["service"] == "blocking"

    @property
    def leaves_thread(self) -> bool:
        """Whether the first attempt's thread is abandoned while it is still running."""
        return self.runs_on_thread and self["ending"] in ("timeout", "drain")

    @property
    def has_one_slot(self) -> bool:
        """Whether the handler's or the service's concurrency is 1."""
        return not self.has("concurrency") or self.has("slots")

    @property
    def is_serial(self) -> bool:
        """Whether only one call of the handler may run at a time."""
        has_one_key = self.has("key") or self["declaration"] in DEBOUNCED
        return self.has_one_slot or has_one_key or self.has_mutex

    @property
    def has_mutex(self) -> bool:
        """Whether the handler takes a lock that admits one holder."""
        return self.has("locked") and "limit" not in LOCKS[self["locked"]]

    @property
    def first_items(self) -> list[int]:
        """The numbers of the jobs or messages that the first attempt gets. The ending applies to item 1."""
        return [1, 2, 3] if self["declaration"] == "batch" else [1]

    @property
    def later_items(self) -> list[int]:
        """The numbers of those that are sent once the first attempt has begun."""
        if self["declaration"] == "cron":
            return []
        return [4] if self["declaration"] in DEBOUNCED else [4, 5]

    def __str__(self) -> str:
        return ",".join(f"{axis}={value}" for axis, value in self.items() if value != UNSET)
