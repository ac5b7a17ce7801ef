"""The hooks for what is inherited by a forked child; :mod:`tests.recipes.client.test_fork` has whole programs."""

from __future__ import annotations

import pytest

from recipes import ForkedError
from recipes._runtime.event_loops.forking import Origin, after_fork_hooks, is_fork_noticed_late, register_after_fork
from tests.recipes.runtime.forked_child import in_child
from tests.support.platforms import needs_fork


@needs_fork
def test_fork_guard_rejects_in_the_child_an_object_created_before_the_fork() -> None:
    origin = Origin()
    assert not origin.is_parent
    origin.check("the watch")

    def grandchild() -> None:
        assert origin.is_parent

    def child() -> None:
        assert origin.is_parent
        with pytest.raises(ForkedError, match="the watch was opened before the fork: open a new one"):
            origin.check("the watch")
        own = Origin()
        own.check("the child's own")
        in_child(grandchild)
        own.check("the child's own")

    in_child(child)
    origin.check("the watch")


@needs_fork
def test_forked_child_resets_every_registered_object_before_it_resumes_any() -> None:
    happened: list[str] = []

    class View:
        def __init__(self, name: str) -> None:
            self.name = name
            register_after_fork(self)

        def after_fork(self) -> None:
            happened.append("forgot")
            after_fork_hooks(lambda: happened.append("resumed"))
            if self.name == "broken":
                raise ValueError("one that fails keeps nobody from forgetting")

    views = [View("one"), View("broken"), View("three")]

    def child() -> None:
        assert happened == ["forgot"] * len(views) + ["resumed"] * len(views)

    in_child(child)
    assert happened == []


@needs_fork
def test_ordinary_fork_is_noticed_immediately() -> None:
    origin = Origin()

    def check() -> None:
        assert (origin.was_forked(), is_fork_noticed_late()) == (True, False)

    in_child(check)
    assert not origin.was_forked()
