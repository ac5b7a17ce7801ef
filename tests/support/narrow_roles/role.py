"""Compares the keys that a connection has touched with the grants for what it has declared. No I/O.

One test often plays both sides of a recipe on one connection, such as producer and worker. So the function that sends a
request decides which grant it must fit, see :data:`SIDES`.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cache
from typing import NamedTuple, TypeAlias

from kvserver.proto import auth_pb2
from recipes.client.key_ranges import to_bytes
from recipes.client.transport.permission_errors import Need, is_granted
from recipes.ctl.inventory.permissions import RECIPES
from recipes.ctl.inventory.service_grants import grants_for
from recipes.service.recipe_use import RecipeUse

Stack: TypeAlias = tuple[str, ...]
"""The library's functions that led to a request, as ``module:name``, with the innermost first."""

Uses: TypeAlias = defaultdict[bytes, set[RecipeUse]]
"""The recipes that a connection has declared, by namespace."""


class Side(NamedTuple):
    """One side of a recipe: the grant for the whole recipe, and the narrower one that replaces it."""

    wide: str
    narrow: str


SIDES = {
    Side("config-editor", "config"): (r"recipes\.config\.(reading|reporting|reloader|reader_record)",),
    Side("queue", "enqueue"): (
        r"recipes\.jobs\.queue\.queue:Queue\.((prepare_)?put|cancel)",
        r"recipes\.jobs\.queue\.(cancel:|debounce:put_|listing:|status:read_|producer:|group_commit:)",
        r"recipes\.jobs\.schedules\.store:ScheduleStore\.(put|remove)",
        r"recipes\.integrations\._outbox\.transfer:",
    ),
    Side("topic", "publish"): (
        r"recipes\.pubsub\.topic:Topic\.(prepare_)?publish",
        r"recipes\.pubsub\.(retention|backlog_limit|handled_messages):",
    ),
    Side("topic", "broadcast"): (
        r"recipes\.pubsub\.subscriber:",
        # A group's member also needs the grant for its own group. The excluded modules are those that tests call
        # without a member.
        r"recipes\.pubsub\.consumer_group\.(?!admin|losses|layout|creation|resharding)",
    ),
}
"""By side: the patterns of the functions that must work with its narrower grant. The first side that matches counts."""

EXEMPT = (
    # The tools and the test helpers act as an operator.
    r"recipes\.(ctl|testing)\.",
    # These checks only give advice about other services' tasks, and are skipped if they are denied.
    r"recipes\.service\.tasks\.unserved_tasks:",
    # This only adds a suggestion to an error, and is skipped if it is denied.
    r"recipes\.discovery\.similar_service:",
    # Without handlers, a service needs a further grant for svc.workers(), as the page of permissions says.
    r"recipes\.service\.worker_info:read_workers$",
    # A denial only makes a warning more cautious.
    r"recipes\.pubsub\.consumer_group\.replay:",
)
"""The patterns of the functions that need no grant."""

_WHOLE_RECIPE = Side("", "")

_PATTERNS = [pattern for rows in RECIPES.values() for _, pattern in rows if not pattern.startswith("{}")]
_STEMS = {re.split("[./]", pattern)[0] for pattern in _PATTERNS} | {"leaders", "outboxes"}
_ROOTS = [stem + separator for stem in _STEMS for separator in "./"]
"""How the recipes' keys start. That includes a new root, such as ``queues.new/``, which no grant mentions yet."""

_KINDS_WITHOUT_ROOT = {kind for kind, rows in RECIPES.items() if rows[0][1].startswith("{}")}
"""The recipes whose keys start with their name, such as locks and settings."""


@dataclass
class Role:
    """What a connection has declared and requested.

    Attributes:
        uses: The recipes that it has declared.
        requests: The needs of each request, with the functions that sent it.
    """

    uses: Uses
    requests: set[tuple[tuple[Need, ...], Stack]] = field(default_factory=set)

    def violations(self) -> Iterator[str]:
        """Yield each access that the role would deny. Keys that no recipe could own are the test's own data."""
        names = self._names_used_as_keys()
        owned = (*self._recipe_prefixes(), *(name + b"/" for name in names))
        granted = cache(self._granted)
        allows = cache(lambda side, need: is_granted(need, granted(side)))
        for needs, stack in self.requests:
            if _matches(EXEMPT, stack):
                continue
            side = _side_of(needs, stack)
            for need in needs:
                is_recipes_key = need.key in names or need.key.startswith(owned)
                if is_recipes_key and not allows(side, need):
                    keys = f"{need.key!r}{'..' if need.end else ''}"
                    yield f"{need.access} {keys} in {stack[0]} as {side.narrow or 'the whole recipe'}"

    def _names_used_as_keys(self) -> set[bytes]:
        return {
            namespace + to_bytes(use.name)
            for namespace, uses in self.uses.items()
            for use in uses
            if use.kind in _KINDS_WITHOUT_ROOT
        }

    def _recipe_prefixes(self) -> tuple[bytes, ...]:
        return tuple(
            namespace + to_bytes(start)
            for namespace, uses in self.uses.items()
            for start in (*_ROOTS, *(use.name + separator for use in uses for separator in "@."))
        )

    def _granted(self, side: Side) -> list[auth_pb2.Permission]:
        granted = []
        for namespace, uses in self.uses.items():
            narrowed = [use._replace(kind=side.narrow) if use.kind == side.wide else use for use in uses]
            for one, _ in grants_for(narrowed, namespace):
                granted.append(auth_pb2.Permission(permType=one.access.upper(), key=one.key, range_end=one.range_end))
        return granted


def _side_of(needs: tuple[Need, ...], stack: Stack) -> Side:
    # Only a worker's role may cancel a claimed job, as the page of permissions says.
    if any(b"/receipts/cancelled/" in need.key for need in needs):
        return _WHOLE_RECIPE
    return next((side for side, patterns in SIDES.items() if _matches(patterns, stack)), _WHOLE_RECIPE)


@cache
def _matches(patterns: tuple[str, ...], stack: Stack) -> bool:
    return any(re.match(pattern, function) for pattern in patterns for function in stack)
