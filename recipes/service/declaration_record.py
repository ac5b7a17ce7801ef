"""One record for each handler of a service, and the registry that the runtime, the test harness and tools read."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from datetime import timedelta, tzinfo
from typing import Literal

from recipes.service.declaration_site import DeclarationSite
from recipes.service.handler_signature import Invoke

Kind = Literal["task", "subscription", "cron", "leader"]

_DUPLICATE_FIXES: dict[Kind, str] = {
    "task": "give one of them another name=",
    "subscription": "the two would split the messages, so give one of them another group=",
    "cron": "give one of them another name=",
    "leader": "give one of them another name",
}


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Declaration:
    """A function that a service runs as a task, a subscription, a cron job or a leader.

    Attributes:
        kind: Which of the four it is.
        name: The name of its queue, topic, cron job or election.
        function: The function that was decorated.
        invoke: Calls the function once.
        run: Handles work until it is cancelled.
        concurrency: How many calls one process runs concurrently. None for a cron job whose runs may overlap.
        group: A subscription's consumer group.
        schedule: A cron job's expression or interval, as it was declared.
        zone: A cron job's time zone, as it was declared.
        site: Where it was declared.
    """

    kind: Kind
    name: str
    function: Callable[..., object]
    invoke: Invoke
    run: Callable[[], Awaitable[None]]
    concurrency: int | None = 1
    group: str = ""
    schedule: str | int | timedelta | None = None
    zone: str | tzinfo | None = None
    site: DeclarationSite = field(default_factory=DeclarationSite.current)

    @property
    def description(self) -> str:
        """What logs and errors call it. Unique within a service."""
        if self.kind == "subscription":
            return f"subscription to {self.name!r} in group {self.group!r}"
        return f"{'cron job' if self.kind == 'cron' else self.kind} {self.name!r}"

    def describe(self) -> dict[str, object]:
        """Return what tools can know about the handler, as JSON. An interval is given in seconds."""
        fields: dict[str, object] = {"kind": self.kind, "name": self.name, "concurrency": self.concurrency}
        if self.kind == "subscription":
            fields["group"] = self.group
        if self.kind == "cron":
            schedule = self.schedule
            fields["schedule"] = int(schedule.total_seconds()) if isinstance(schedule, timedelta) else schedule
            fields["zone"] = str(self.zone)
        return fields

    def is_wrapped_by(self, outer: object) -> bool:
        """Return whether ``outer`` is the function, or the result of applying further decorators to it."""
        # Equality, because each access to a bound method creates a new object.
        function = self.function.__func__ if isinstance(self.function, staticmethod) else self.function
        return callable(outer) and inspect.unwrap(outer, stop=lambda layer: layer == function) == function


class Declarations:
    """The handlers of one service, in the order of their declaration."""

    def __init__(self, service: str) -> None:
        self._service = service
        self._records: dict[str, Declaration] = {}

    def add(self, declaration: Declaration) -> None:
        """Add a record. That of a second import replaces the first, since the application uses the later module.

        Raises:
            ValueError: Another handler has the same name.
        """
        earlier = self._records.get(declaration.description)
        if earlier is not None and not declaration.site.repeats(earlier.site):
            fix = _DUPLICATE_FIXES[declaration.kind]
            raise ValueError(f"service {self._service!r} already has the {declaration.description}; {fix}")
        self._records[declaration.description] = declaration

    def of_kind(self, *kinds: Kind) -> list[Declaration]:
        """Return the records of the given kinds."""
        return [declaration for declaration in self if declaration.kind in kinds]

    def describe(self) -> list[dict[str, object]]:
        """Return the list of handlers for the worker record. It does not depend on the order of imports."""
        return [one.describe() for one in sorted(self, key=lambda one: one.description)]

    def __iter__(self) -> Iterator[Declaration]:
        return iter(list(self._records.values()))  # a copy: another thread may be importing a module

    def __len__(self) -> int:
        return len(self._records)
