"""When the watchdog sends what, on a clock of the test's own."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from recipes.ctl.process.messages import encode, take_messages
from recipes.ctl.process.watchdog import NEVER, Ward


@pytest.mark.parametrize(
    ("deadline", "stop_at", "term_at", "kill_at"), [(10, NEVER, 7, 9), (10, 1, 1, 9), (NEVER, 1, 1, 31)]
)
def test_one_term_and_then_kill(deadline: float, stop_at: float, term_at: float, kill_at: float) -> None:
    now, sent = 0.0, []
    tree = SimpleNamespace(terminate=lambda: sent.append(("term", now)), kill=lambda: sent.append(("kill", now)))
    ward = Ward(tree, deadline, ttl=10, kill_after=30, leaves_children=False)
    ward.stop(stop_at)
    while now < NEVER:
        now = ward.tick(now)
    assert sent == [("term", term_at), ("kill", kill_at)]
    assert ward.expired == (deadline < NEVER)


def test_messages_may_come_byte_by_byte() -> None:
    messages = [("stop", 1), ("start", 2, [b"x" * 300])]
    received, taken = bytearray(), []
    for byte in b"".join(map(encode, messages)):
        received.append(byte)
        taken += take_messages(received)
    assert (taken, received) == (messages, b"")
