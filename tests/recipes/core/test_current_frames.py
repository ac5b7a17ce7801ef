"""Walking the stack of a running thread does not crash the process."""

import gc
import sys
import threading

from recipes._core.blocking.pooled_caller import current_frames


def test_garbage_collector_is_paused_while_the_frames_are_created(monkeypatch):
    states = []
    monkeypatch.setattr(sys, "_current_frames", lambda: states.append(gc.isenabled()) or {})
    current_frames()
    assert (states, gc.isenabled()) == ([False], True)
    gc.disable()
    try:
        current_frames()
        assert not gc.isenabled()
    finally:
        gc.enable()


def test_only_the_named_thread_is_returned():
    frames = current_frames(threading.get_ident())
    assert list(frames) == [threading.get_ident()]
    assert current_frames(-1) == {}
