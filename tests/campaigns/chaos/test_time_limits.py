"""The time limits with which the campaign interrupts blocking calls."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.waiting import SECONDS_MAX
from tests.tools.pages import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.processes]

PROFILED_CALL_AFTER_DISARMING = """
import sys
from tests.campaigns.chaos.time_limits import AsyncException

AsyncException().disarm()
sys.setprofile(lambda *_: None)
print((lambda: "returned")())
"""


def test_profiled_function_returns_after_an_async_exception_is_disarmed() -> None:
    command = [sys.executable, "-c", PROFILED_CALL_AFTER_DISARMING]
    assert subprocess.check_output(command, cwd=ROOT, text=True, timeout=SECONDS_MAX) == "returned\n"
