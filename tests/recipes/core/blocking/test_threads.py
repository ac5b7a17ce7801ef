"""What a call on a pooled thread inherits from its caller."""

from __future__ import annotations

import threading
from contextvars import Context

from recipes._core.blocking.owner import EnclosingBlock, enclosing_blocks
from recipes._core.blocking.threads import ThreadCall
from tests.support.waiting import SECONDS_MAX


def test_call_belongs_only_to_those_blocks_of_its_caller_that_are_still_open():
    ended, still_open = EnclosingBlock(), EnclosingBlock()
    ended.is_open = False
    seen, has_returned = [], threading.Event()
    context = Context()
    context.run(enclosing_blocks.set, (ended, still_open))
    call = context.run(ThreadCall, lambda: seen.extend(enclosing_blocks.get()), None)
    call.start(has_returned.set)
    assert has_returned.wait(SECONDS_MAX)
    assert seen == [still_open]
