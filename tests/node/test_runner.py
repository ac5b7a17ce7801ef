"""The threads on which a member writes its files."""

from __future__ import annotations

import asyncio
import threading
import time
from unittest.mock import Mock

import pytest

from kvserver.node.shell import runner
from tests.support.waiting import SECONDS_MAX


@pytest.mark.asyncio
async def test_log_is_written_while_a_snapshot_is_in_progress(monkeypatch):
    driver = Mock()
    monkeypatch.setattr(runner, "Driver", driver)
    unused = dict.fromkeys(["engine", "wal", "snapshotter", "monitor", "on_failure"], Mock())
    member = runner.Runner(**unused, segment_positions=[], clock=time, tick_seconds=1, slow_apply_seconds=1)
    executors = driver.call_args.kwargs
    is_logged = threading.Event()
    snapshot = asyncio.get_running_loop().create_future()
    try:
        executors["snapshot_executor"].submit(lambda: is_logged.wait(SECONDS_MAX), snapshot.set_result)
        executors["log_executor"].submit(is_logged.set, Mock())
        assert await snapshot is True
    finally:
        await member.stop()
