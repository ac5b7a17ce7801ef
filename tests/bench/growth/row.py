"""One row of the table: an operation, a dimension, and the limit of its growth."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from tests.bench.growth.trial import Trial

FACTOR = 10

CONSTANT = 2
LINEAR = 15

Operation: TypeAlias = Callable[[], Awaitable[object]]
Prepare: TypeAlias = Callable[["Trial", int], Awaitable[Operation]]


@dataclass(frozen=True)
class Row:
    """An operation that is measured at ``size``, and at ``FACTOR`` times that.

    Attributes:
        prepare: Builds the state for a size, and returns the operation. Only the operation is counted.
        limit: How many times as much work the library and the server may each do at the larger size.
        requests_limit: The same for the number of requests.
        repeats: How often the operation runs. The cheapest run counts, to leave out periodic work such as renewals.
        counts_bytes: Whether work is measured in allocated bytes instead of calls.
        reason: Why a limit is higher than the operation's job would suggest. The sizing page states these limits.
    """

    operation: str
    dimension: str
    size: int
    prepare: Prepare
    limit: float = CONSTANT
    requests_limit: float = CONSTANT
    repeats: int = 3
    counts_bytes: bool = False
    reason: str = ""

    @property
    def name(self) -> str:
        return f"{self.operation}, by {self.dimension}"
