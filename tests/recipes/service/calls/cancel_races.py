"""Inserts a step between the requests of a cancellation."""

from __future__ import annotations

from recipes.jobs.queue import cancel


def after_first_read(monkeypatch, step):
    """Run ``step()`` between the read of a cancellation and its txn."""
    original = cancel.find_job
    steps = [step]

    async def find_job(*args):
        found = await original(*args)
        if steps:
            await steps.pop()()
        return found

    monkeypatch.setattr(cancel, "find_job", find_job)
