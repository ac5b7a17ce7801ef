"""A task beside the member does not fail unseen."""

from __future__ import annotations

import asyncio

import pytest

from kvserver.system.background_tasks import start_background_task


@pytest.mark.asyncio
async def test_background_task_logs_a_failure_but_not_completion_or_cancellation(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def fail() -> None:
        raise KeyError("a defect")

    tasks = [
        start_background_task(asyncio.sleep(0), "ends"),
        start_background_task(asyncio.sleep(60), "waits"),
        start_background_task(fail(), "works"),
    ]
    tasks[1].cancel()
    await asyncio.wait(tasks)
    assert caplog.messages == ["this member no longer works; restart it"]
    assert "a defect" in caplog.text
