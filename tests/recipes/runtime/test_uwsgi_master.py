"""The handlers that park the background loop while uWSGI forks. The test calls them in the place of the C library."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock, call

import pytest

from recipes._runtime.event_loops import uwsgi_master
from tests.support.platforms import needs_fork

pytestmark = needs_fork


class Master:
    """Has registered its handlers for a loop that only records calls."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.pid = 1
        self.loop = Mock(is_closed=lambda: False)
        self.register, self.unregister, self.hooks = Mock(), Mock(), []
        self.os = Mock(getpid=lambda: self.pid, pipe=lambda: ("gate", "opener"))
        libc = {"__register_atfork": self.register, "__cxa_finalize": self.unregister}
        monkeypatch.setattr(uwsgi_master, "ctypes", SimpleNamespace(CDLL=lambda _: libc, CFUNCTYPE=lambda _: partial))
        monkeypatch.setattr(uwsgi_master, "os", self.os)
        monkeypatch.setattr(uwsgi_master, "atexit", SimpleNamespace(register=self.hooks.append))
        monkeypatch.setattr(uwsgi_master, "after_fork_in_child", self.hooks.append)
        uwsgi_master.park_during_forks(self.loop)
        self.loop.call_soon_threadsafe.side_effect = lambda function, argument: function(argument)
        self.before_fork, self.after_fork, _, self.handle = self.register.call_args.args


@pytest.mark.parametrize("state", ["running", "closed", "worker"])
def test_only_the_masters_running_loop_sleeps_during_a_fork(monkeypatch: pytest.MonkeyPatch, state: str) -> None:
    master = Master(monkeypatch)
    master.loop.is_closed = lambda: state == "closed"
    master.pid += state == "worker"
    master.before_fork()
    master.after_fork()
    master.after_fork()
    expected = [call.read("gate", 1), call.write("opener", b".")]
    assert master.os.mock_calls == (expected if state == "running" else [])


def test_handlers_are_unregistered_at_exit_and_in_a_child(monkeypatch: pytest.MonkeyPatch) -> None:
    master = Master(monkeypatch)
    for hook in master.hooks:
        hook()
    assert master.unregister.call_args_list == [call(master.before_fork)] * 2
    assert master.handle is master.before_fork
