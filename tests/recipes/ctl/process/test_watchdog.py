"""When the watchdog sends what, on a clock of the test's own."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from recipes.ctl.process.messages import encode, take_messages
from recipes.ctl.process.watchdog import NEVER, SupervisedProcess

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("deadline", "stop_at", "term_at", "kill_at"), [(10, NEVER, 7, 9), (10, 1, 1, 9), (NEVER, 1, 1, 31)]
)
def test_process_watchdog_sends_one_sigterm_and_then_sigkill_at_the_expected_times(
    deadline: float, stop_at: float, term_at: float, kill_at: float
) -> None:
    now, sent = 0.0, []
    tree = SimpleNamespace(terminate=lambda _: sent.append(("term", now)), kill=lambda: sent.append(("kill", now)))
    process = SupervisedProcess(tree, deadline, ttl=10, ending=(15, 30, False, False))
    process.stop(stop_at)
    while now < NEVER:
        now = process.tick(now)
    assert sent == [("term", term_at), ("kill", kill_at)]
    assert process.expired == (deadline < NEVER)


def test_process_watchdog_lets_leftover_children_run_until_the_lease_is_about_to_expire() -> None:
    now, sent = 0.0, []
    tree = SimpleNamespace(terminate=lambda number: sent.append((number, now)))
    process = SupervisedProcess(tree, 10, ttl=10, ending=(3, 30, False, True))
    process.exited(0, now)
    while not sent:
        now = process.tick(now)
    assert (sent, process.expired) == ([(3, 7)], True)


def test_watchdog_messages_are_parsed_when_received_byte_by_byte() -> None:
    messages = [("stop", 1), ("start", 2, [b"x" * 300])]
    received, taken = bytearray(), []
    for byte in b"".join(map(encode, messages)):
        received.append(byte)
        taken += take_messages(received)
    assert (taken, received) == (messages, b"")
