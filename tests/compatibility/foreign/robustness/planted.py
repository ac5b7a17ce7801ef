"""A server with a bug that the checkers have to catch: the first argument names the bug, the others are flags."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import NamedTuple
from unittest import mock

from kvserver.__main__ import main
from kvserver.api.watch import WatchCall
from kvserver.node.core.engine import Engine


class PlantedBug(NamedTuple):
    """A wrong method in the place of a right one, and the check that has to fail for it."""

    owner: type
    method: str
    wrong: object
    check: str


_deliver = WatchCall.deliver


def _deliver_most(call: WatchCall, watch_ids: Sequence[int], revision: int, events: list[bytes]) -> bool:
    # Never drop the event of the last write, because the run waits for it. The bug must be caught by the checker, and
    # not by a timeout of that wait.
    is_lost = revision % 50 == 0 and not any(b"last-write" in event for event in events)
    return is_lost or _deliver(call, watch_ids, revision, events)


BUGS = {
    "local-reads": PlantedBug(Engine, "read", lambda _, ready, urgent=False: ready(None), "linearization"),
    "lost-events": PlantedBug(WatchCall, "deliver", _deliver_most, "watch"),
}

if __name__ == "__main__":
    bug = BUGS[sys.argv.pop(1)]
    with mock.patch.object(bug.owner, bug.method, bug.wrong):
        sys.exit(main())
