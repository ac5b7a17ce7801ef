"""The count of calls per operation runs, and fails on a regression."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.bench.operations.__main__ import count, report
from tests.compatibility.released.checkout import ROOT
from tests.support.clusters import OURS
from tests.support.platforms import needs_linux

pytestmark = pytest.mark.slow


def test_report_fails_above_five_percent_and_names_the_function_that_adds_most(capsys) -> None:
    old = {"put": Counter(send=100), "lock": Counter(send=100)}
    assert report({"put": Counter(send=105), "lock": Counter(send=50)}, old)
    assert not report({"put": Counter(send=100, check=6), "lock": Counter(send=50)}, old)
    printed = capsys.readouterr().out
    assert '"put" needs 6.0% more calls' in printed
    assert "6.0  check" in printed


@needs_linux("the benchmarks run only there")
@pytest.mark.processes
def test_count_attributes_calls_to_the_librarys_functions() -> None:
    calls = count(ROOT, OURS, "publish")
    assert list(calls) == ["publish"]
    assert calls["publish"]["topic.py:Topic.publish"] >= 1
