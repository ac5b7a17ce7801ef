"""Whether a ``with`` statement is in a generator that a framework resumes at its own time."""

from __future__ import annotations

import _thread
import operator
from contextlib import contextmanager
from queue import SimpleQueue

import pytest

from recipes._core.blocking.with_statement import is_entered_by_dependency
from tests.support.waiting import SECONDS_MAX


def dependency():
    yield is_entered_by_dependency()


def call_from(module: str, expression: str) -> bool:
    """Evaluate an expression in a frame that belongs to a module."""
    names = {"dependency": dependency, "manager": contextmanager(dependency), "ask": is_entered_by_dependency}
    return eval(expression, {"__name__": module, **names})


@pytest.mark.parametrize("module", ["fastapi.concurrency", "anyio._backends._asyncio", "shop.views"])
def test_context_manager_is_a_dependency_only_if_fastapi_enters_it(module):
    assert call_from(module, "manager().__enter__()") is (module != "shop.views")


def test_generator_that_is_resumed_directly_is_a_dependency():
    assert call_from("shop.framework", "next(dependency())")


@pytest.mark.parametrize("module", ["fastapi.routing", "shop.views"])
def test_plain_call_is_no_dependency(module):
    assert not call_from(module, "ask()")


def test_thread_without_any_frame_of_the_application_is_no_dependency():
    answers = SimpleQueue()
    _thread.start_new_thread(list, (map(answers.put, map(operator.call, [is_entered_by_dependency])),))
    assert answers.get(timeout=SECONDS_MAX) is False
