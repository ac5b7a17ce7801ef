"""A custom schedule of Celery beat."""

from __future__ import annotations

from contextlib import closing

import pytest

pytest.importorskip("celery")

from celery import Celery
from celery.schedules import BaseSchedule

from recipes.integrations.celery import Scheduler
from tests.recipes.odd_failures.faults import DeadlinePassed

pytestmark = pytest.mark.slow


class AlwaysDue(BaseSchedule):
    def __init__(self, on_check=lambda: None):
        super().__init__()
        self._on_check = on_check

    def is_due(self, last_run_at):
        self._on_check()
        return True, 0


def test_failed_schedule_does_not_stop_the_other_entries(faults, node, namespace, monkeypatch):
    monkeypatch.setenv("KVCTL_ENDPOINTS", node.endpoint)
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    app = Celery("shop", broker="memory://", set_as_current=False)
    app.conf.update(result_expires=None, recipes_beat_namespace=namespace)
    app.conf.beat_schedule = {
        "failing": {"task": "failing", "schedule": AlwaysDue(faults.trigger)},
        "other": {"task": "other", "schedule": AlwaysDue()},
    }
    sent = []
    with closing(Scheduler(app)) as scheduler:
        scheduler.max_interval = 0
        scheduler.apply_entry = lambda entry, producer: sent.append(entry.name)
        scheduler.tick()
        for _ in faults:
            sent.clear()
            if faults.is_for_caller:
                with pytest.raises(DeadlinePassed):
                    scheduler.tick()
                continue
            scheduler.tick()
            assert faults.is_logged("'failing'")
            assert sent == ["other"]
            faults.is_armed = False
            scheduler.tick()
            assert sorted(sent) == ["failing", "other", "other"]
