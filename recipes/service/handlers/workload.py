"""Which of a service's handlers one process runs, and how many calls at a time. No I/O."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable
from dataclasses import dataclass, replace

from recipes._runtime.arguments import Undeclared, whole_number
from recipes.service.handlers.declaration_record import DEFAULT_POOL, Declaration

TASK_CONCURRENCY: int = Undeclared(1)
"""The default of a task's ``concurrency``, which the service's ``task_concurrency`` replaces."""

_POOL_NAME = re.compile(r"[\w.-]+")
"""No commas or spaces, which separate pools on a command line and in listings."""


def pool_name(name: str) -> str:
    """Validate and return the name of a pool."""
    if not isinstance(name, str):
        raise TypeError(f'pool {name!r}: expected a name, such as "imports"')
    if not _POOL_NAME.fullmatch(name):
        raise ValueError(f"pool {name!r}: expected a name of letters, digits, '_', '.' and '-'")
    return name


@dataclass(frozen=True, slots=True)
class Workload:
    """The part of a service's work that a process takes.

    Attributes:
        pools: The pools whose handlers it runs, or None for all.
        concurrency: The limit for all of them together, or None.
        task_concurrency: The limit of each task that has none of its own.
    """

    pools: frozenset[str] | None = None
    concurrency: int | None = None
    task_concurrency: int = 1

    @classmethod
    def of(cls, pools: Iterable[str] | None, concurrency: int | None, task_concurrency: int = 1) -> Workload:
        """Validate the arguments."""
        whole_number("task_concurrency", task_concurrency)
        if concurrency is not None:
            whole_number("concurrency", concurrency)
        if pools is None:
            return cls(None, concurrency, task_concurrency)
        if isinstance(pools, str) or not isinstance(pools, Iterable):
            raise TypeError(f'pools={pools!r}: expected a list of names, such as ["imports"]')
        names = frozenset(map(pool_name, pools))
        if not names:
            raise ValueError("pools is empty: omit it to run all pools, or use Service(workers=False) to run none")
        return cls(names, concurrency, task_concurrency)

    def for_serve(self, pools: Iterable[str] | None, concurrency: int | None) -> Workload:
        """Return the workload for the arguments of ``serve()``. Without ``concurrency``, this object's limit stays."""
        return Workload.of(pools, self.concurrency if concurrency is None else concurrency, self.task_concurrency)

    def limit_of(self, concurrency: int) -> int:
        """Return how many calls of a task the process runs at a time, given the task's ``concurrency``."""
        return self.task_concurrency if concurrency is TASK_CONCURRENCY else concurrency

    def includes(self, declaration: Declaration) -> bool:
        """Return whether a handler is in this process's pools. False for a broadcast handler, which runs everywhere."""
        if declaration.kind == "broadcast":
            return False
        return self.pools is None or declaration.pool in self.pools

    def select(self, declarations: Iterable[Declaration]) -> list[Declaration]:
        """Return the handlers that the process runs, with the limits that they have in it."""
        return [
            replace(one, concurrency=self.task_concurrency) if one.concurrency is TASK_CONCURRENCY else one
            for one in declarations
            if self.includes(one)
        ]

    def check(self, service: str, declarations: Iterable[Declaration], *, serving: bool) -> None:
        """Raise ``ValueError`` if a pool has no handler. Only a web process may ask for an empty default pool."""
        if self.pools is None:
            return
        declared = sorted({declaration.pool for declaration in declarations})
        unknown = self.pools.difference(declared)
        if not serving or unknown != self.pools:
            unknown -= {DEFAULT_POOL}
        if not unknown:
            return
        pool = min(unknown)
        if similar := difflib.get_close_matches(pool, declared, 1):
            fix = f"did you mean {similar[0]!r}?"
        else:
            fix = "list the modules that declare its handlers in Service(include=[...])"
        known = ", ".join(declared) or "none"
        raise ValueError(f"service {service!r} has no handler in the pool {pool!r} (its pools: {known}); {fix}")
