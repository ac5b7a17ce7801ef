"""The warning about a backlog that waits only for the default concurrency."""

from types import SimpleNamespace

import pytest

from recipes import Service
from recipes.service.declarations import tasks
from tests.support.waiting import eventually


@pytest.mark.parametrize(
    ("backlog", "has_room", "busy_share", "cpu_share", "warnings"),
    [(9, True, 1, 0.1, 1), (0, True, 1, 0.1, 0), (9, False, 1, 0.1, 0), (9, True, 0.3, 0.1, 0), (9, True, 1, 0.9, 0)],
    ids=["only this limit", "no backlog", "process limit", "waits for the cluster", "CPU-bound"],
)
def test_backlog_is_reported_once_if_more_slots_would_help(
    monkeypatch, caplog, backlog, has_room, busy_share, cpu_share, warnings
):
    advice = tasks._BacklogAdvice("shop.send")
    for second in range(30):
        monkeypatch.setattr(tasks, "now", lambda second=second: second)
        monkeypatch.setattr(tasks, "time", SimpleNamespace(process_time=lambda at=second: at * cpu_share))
        policy = SimpleNamespace(busy_seconds=second * busy_share)
        advice(SimpleNamespace(backlog=backlog, process_has_room=has_room, concurrency=1, policy=policy))
    assert caplog.text.count("raise Service(task_concurrency=)") == warnings


@pytest.mark.asyncio
async def test_only_a_task_without_its_own_concurrency_is_reported(node, namespace, monkeypatch, caplog):
    for name, value in (("BACKLOG_SECONDS", 0), ("BUSY_SHARE_MIN", 0), ("CPU_SHARE_MAX", 1e9)):
        monkeypatch.setattr(tasks, name, value)
    svc, calls = Service("shop", endpoints=node.endpoint, namespace=namespace), []

    async def send(number: int) -> None:
        calls.append(number)

    for task in (svc.task(name="default")(send), svc.task(name="chosen", concurrency=1)(send)):
        await task.enqueue_many([(1,), (2,), (3,)])
    async with svc:
        await eventually(lambda: len(calls) == 6)
    assert [record.queue for record in caplog.records if "has a backlog" in record.message] == ["default"]
