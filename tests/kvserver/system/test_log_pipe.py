"""The server's log on a pipe whose reader stops reading."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.support.platforms import needs_linux

pytestmark = [needs_linux("polls a pipe"), pytest.mark.processes]

LINES = 500

PROGRAM = f"""
import logging, signal, sys
from kvserver.cli import set_up_logging

signal.alarm(60)
set_up_logging()
for number in range({LINES}):
    logging.info("%d %s", number, "x" * 10_000)
print("logged", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def process() -> Iterator[subprocess.Popen[str]]:
    """A process that has logged more than its pipe and its backlog hold."""
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", PROGRAM], stdin=pipe, stdout=pipe, stderr=pipe, text=True) as started:
        assert started.stdout.readline() == "logged\n"
        yield started


def test_reader_that_returns_gets_whole_lines_in_order_and_the_number_dropped(process: subprocess.Popen[str]) -> None:
    count = 0
    while (message := json.loads(process.stderr.readline())["msg"]).startswith(f"{count} "):
        count += 1
    assert count > 100
    assert message.startswith(f"dropped {LINES - count} log lines")


@pytest.mark.slow
@pytest.mark.parametrize("is_closed", [False, True])
def test_process_exits_although_its_log_is_never_read(process: subprocess.Popen[str], is_closed: bool) -> None:
    if is_closed:
        process.stderr.close()
    process.stdin.close()
    assert process.wait() == 0
