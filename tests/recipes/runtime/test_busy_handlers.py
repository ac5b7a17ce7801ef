"""The library's loops call logging handlers inline, and postpone a record only for a handler that stays busy."""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
import time
from contextvars import ContextVar
from unittest.mock import Mock

import pytest

from recipes._core.blocking.blocking_call import run
from recipes._runtime import busy_handlers
from recipes._runtime.event_loops.background import background_loop, lease_loop, temporary_loop
from recipes._runtime.event_loops.cross_thread import run_blocking
from recipes._runtime.loggers import for_recipe, get_logger
from tests.support.waiting import SECONDS_MAX, until

logger = get_logger("recipes.test_busy_handlers")

SOURCES = {
    "logger": logger,
    "view": for_recipe(logger, "jobs"),
    "asyncio": logging.getLogger("asyncio"),
    "wire": logging.getLogger("kvserver.wire.client"),
    "hpack": logging.getLogger("hpack.hpack"),
}

each_source = pytest.mark.parametrize("source", SOURCES.values(), ids=SOURCES)
each_loop = pytest.mark.parametrize("loop", [background_loop, lease_loop])


class Collector(logging.Handler):
    def __init__(self, action=None):
        super().__init__(logging.INFO)
        self.messages = []
        self._action = action

    def emit(self, record):
        if self._action is not None:
            self._action(record)
        self.messages.append(record.getMessage())


@pytest.fixture
def collect(monkeypatch, caplog):
    """Adds a handler, which all the sources share."""
    handlers = []
    for source in SOURCES.values():
        caplog.set_level(logging.INFO, source.name)
        monkeypatch.setattr(source, "handlers", handlers)

    def add(action=None):
        handlers.append(Collector(action))
        return handlers[-1]

    return add


def call_on(loop, function, *args):
    async def call():
        return function(*args)

    return run_blocking(call(), loop, SECONDS_MAX)


@each_loop
@each_source
def test_free_handler_gets_the_record_on_the_loop_within_the_call(collect, caplog, source, loop):
    threads = []
    handler = collect(lambda _: threads.append(threading.current_thread()))

    def log():
        source.info("one")
        return list(handler.messages), list(caplog.messages), [threading.current_thread()]

    assert call_on(loop(), log) == (["one"], ["one"], threads)


@each_loop
@each_source
def test_busy_handler_gets_its_records_later_and_in_order(collect, source, loop):
    busy = collect()
    free = collect()
    with busy.lock:
        for message in "abc":
            call_on(loop(), source.info, message)
        assert busy.messages == []
        assert free.messages == list("abc")
    until(lambda: busy.messages == list("abc"))
    assert free.messages == list("abc")


@each_source
def test_record_arrives_although_loggers_ignore_nested_records_as_on_python_3_13_5(collect, monkeypatch, source):
    handle = logging.Logger.handle
    in_progress = threading.RLock()

    def handle_unless_nested(self, record):
        if not in_progress._is_owned():
            with in_progress:
                handle(self, record)

    monkeypatch.setattr(logging.Logger, "handle", handle_unless_nested)
    handler = collect()
    call_on(background_loop(), source.info, "one")
    assert handler.messages == ["one"]


def test_logging_call_waits_for_a_handler_that_is_briefly_in_use(collect, monkeypatch):
    monkeypatch.setattr(busy_handlers, "WAIT_SECONDS", SECONDS_MAX)
    reached = threading.Event()
    collect(lambda _: reached.set())
    busy = collect()
    seen = []

    def log():
        logger.info("one")
        seen.append(list(busy.messages))

    with busy.lock:
        background_loop().call_soon_threadsafe(log)
        assert reached.wait(SECONDS_MAX)
    until(lambda: seen)
    assert seen == [["one"]]


def test_next_logging_call_emits_the_postponed_records_first(collect, monkeypatch):
    monkeypatch.setattr(busy_handlers, "RETRY_SECONDS", 3600)
    handler = collect()
    with handler.lock:
        call_on(background_loop(), logger.info, "one")
    monkeypatch.setattr(busy_handlers, "WAIT_SECONDS", SECONDS_MAX)
    call_on(background_loop(), logger.info, "two")
    assert handler.messages == ["one", "two"]


def test_logging_call_does_not_wait_for_a_handler_that_already_has_a_backlog(collect, monkeypatch):
    monkeypatch.setattr(busy_handlers, "RETRY_SECONDS", 3600)
    handler = collect()
    lock = handler.lock
    handler.lock = Mock(wraps=lock)
    with lock:
        for message in "abc":
            call_on(background_loop(), logger.info, message)
    waits = [call.kwargs["timeout"] for call in handler.lock.acquire.call_args_list]
    assert waits == [busy_handlers.WAIT_SECONDS, 0, 0]
    call_on(background_loop(), logger.info, "d")
    assert handler.messages == list("abcd")


def test_slow_handler_on_a_loop_does_not_lock_the_other_handlers(collect):
    has_begun = threading.Event()
    may_end = threading.Event()
    before = collect()
    collect(lambda _: (has_begun.set(), may_end.wait(SECONDS_MAX)))
    after = collect()
    background_loop().call_soon_threadsafe(logger.info, "one")
    try:
        assert has_begun.wait(SECONDS_MAX)
        for handler in (before, after):
            assert handler.lock.acquire(blocking=False)
            handler.lock.release()
    finally:
        may_end.set()
    until(lambda: after.messages)


def test_backlog_of_a_slow_handler_lets_the_loop_run_between_records(collect, monkeypatch):
    monkeypatch.setattr(busy_handlers, "WAIT_SECONDS", 0.005)
    events = []

    def emit_slowly(record):
        time.sleep(0.01)
        events.append(record.msg)
        asyncio.get_running_loop().call_soon(events.append, "other work")

    handler = collect(emit_slowly)
    with handler.lock:
        for message in "ab":
            call_on(lease_loop(), logger.info, message)
    until(lambda: len(events) == 4)
    assert events == ["a", "other work", "b", "other work"]


def test_postponed_records_keep_their_context_variables(collect):
    request = ContextVar("request")
    seen = []
    handler = collect()
    handler.addFilter(lambda _: seen.append(request.get()) or True)

    def log(name):
        request.set(name)
        logger.info("one")

    with handler.lock:
        for name in "ab":
            call_on(background_loop(), log, name)
    until(lambda: len(seen) == 2)
    assert seen == ["a", "b"]


def test_handlers_filter_runs_once_and_without_its_lock(collect):
    """A filter may wait for a lock whose holder is about to log."""
    handler = collect()
    is_locked = []
    handler.addFilter(lambda _: is_locked.append(handler.lock._is_owned()) or True)
    call_on(background_loop(), logger.info, "one")
    assert (is_locked, handler.messages) == ([False], ["one"])


def test_record_that_a_busy_handler_filters_out_takes_no_room_in_its_backlog(collect, monkeypatch):
    monkeypatch.setattr(busy_handlers, "BACKLOG_MAX", 1)
    handler = collect()
    handler.addFilter(lambda record: record.msg == "kept")
    with handler.lock:
        for message in ("kept", "filtered"):
            call_on(background_loop(), logger.info, message)
    until(lambda: handler.messages == ["kept"])


@pytest.mark.skipif(sys.version_info < (3, 12), reason="a filter can return a record since Python 3.12")
def test_handlers_filter_can_replace_the_record(collect):
    handler = collect()
    handler.addFilter(lambda _: logging.makeLogRecord({"msg": "redacted"}))
    other = collect()
    call_on(background_loop(), logger.info, "secret")
    assert (handler.messages, other.messages) == (["redacted"], ["secret"])


def test_handler_with_its_own_handle_method_gets_postponed_records_through_it(collect):
    handler = collect()
    handled = []
    handler.handle = lambda record: handled.append(record.msg)
    with handler.lock:
        call_on(background_loop(), logger.info, "one")
    until(lambda: handled == ["one"])
    assert handler.messages == []


@each_source
def test_filters_and_levels_apply_once_on_a_loop(collect, source):
    seen = []
    handler = collect()
    errors = collect()
    errors.setLevel(logging.ERROR)

    def keep(record):
        seen.append(record.msg)
        return record.msg == "kept"

    configured = logging.getLogger(source.name)
    configured.addFilter(keep)
    try:
        for message in ("kept", "filtered"):
            call_on(background_loop(), source.info, message)
    finally:
        configured.removeFilter(keep)
    assert (seen, handler.messages, errors.messages) == (["kept", "filtered"], ["kept"], [])


@each_source
def test_filter_in_front_of_the_librarys_own_applies_once(collect, monkeypatch, source):
    seen = []
    handler = collect()
    configured = logging.getLogger(source.name)
    monkeypatch.setattr(configured, "filters", [lambda record: seen.append(record.msg) or True, *configured.filters])
    call_on(background_loop(), source.info, "one")
    assert seen == handler.messages == ["one"]


@each_source
def test_error_tracker_that_patches_call_handlers_sees_a_postponed_record_once(collect, monkeypatch, source):
    tracked = []
    call_handlers = logging.Logger.callHandlers

    def track(self, record):
        tracked.append((self.name, record.msg))
        call_handlers(self, record)

    monkeypatch.setattr(logging.Logger, "callHandlers", track)
    handler = collect()
    with handler.lock:
        call_on(background_loop(), source.info, "one")
    until(lambda: handler.messages)
    assert tracked == [(source.name, "one")]


@pytest.mark.parametrize("lock", [None, threading.Lock()], ids=["none", "not reentrant"])
def test_handler_with_another_kind_of_lock_is_called_directly(collect, lock):
    handler = collect()
    handler.lock = lock
    if lock is None:
        # Like logging.NullHandler, a handler without a lock has to override handle().
        handler.handle = handler.emit
    call_on(background_loop(), logger.info, "one")
    assert handler.messages == ["one"]


def test_handler_that_raises_for_a_postponed_record_still_gets_the_later_ones(collect):
    failures = []
    handler = collect(lambda record: 1 / int(record.msg))
    handler.handleError = lambda _: failures.append(type(sys.exception()))
    with handler.lock:
        for message in "01":
            call_on(background_loop(), logger.info, message)
    until(lambda: handler.messages == ["1"])
    assert failures == [ZeroDivisionError]


@each_loop
def test_refusal_that_a_handler_does_not_catch_is_printed_and_does_not_reach_the_library(collect, capsys, loop):
    collect(lambda _: run(asyncio.sleep(0)))
    later = collect()
    call_on(loop(), logger.info, "one")
    assert later.messages == ["one"]
    assert "would deadlock: a logging handler" in capsys.readouterr().err


@each_loop
def test_error_of_a_handlers_filter_is_printed_and_does_not_reach_the_library(collect, capsys, loop):
    failing = collect()
    failing.addFilter(lambda record: record.tenant != "internal")
    later = collect()
    call_on(loop(), logger.info, "one")
    assert (failing.messages, later.messages) == ([], ["one"])
    assert "no attribute 'tenant'" in capsys.readouterr().err


def test_full_backlog_drops_its_oldest_records_and_warns_once(collect, monkeypatch, caplog):
    monkeypatch.setattr(busy_handlers, "BACKLOG_MAX", 2)
    handler = collect()
    with handler.lock:
        for message in "abcde":
            call_on(background_loop(), logger.info, message)
    until(lambda: "missed 3 records" in caplog.text)
    call_on(background_loop(), logger.info, "f")
    assert handler.messages == list("def")
    assert caplog.text.count("missed") == 1


def test_ending_loop_emits_its_postponed_records(collect, monkeypatch):
    monkeypatch.setattr(busy_handlers, "END_SECONDS", SECONDS_MAX)
    handler = collect()
    with handler.lock, temporary_loop("test") as loop:
        call_on(loop, logger.info, "last")
    until(loop.is_closed)
    assert handler.messages == ["last"]


def test_ending_loop_gives_up_on_a_hung_handler(collect, monkeypatch):
    monkeypatch.setattr(busy_handlers, "END_SECONDS", 0.01)
    with collect().lock:
        with temporary_loop("test") as loop:
            call_on(loop, logger.info, "last")
        until(loop.is_closed)


@each_loop
@pytest.mark.parametrize("wait", [run, lambda work: run_blocking(work, background_loop(), 1)], ids=["recipe", "loop"])
def test_blocking_call_from_a_handler_on_a_loop_is_refused(collect, loop, wait):
    def call_recipe(_):
        with pytest.raises(RuntimeError, match=r"would deadlock: a logging handler .* QueueHandler"):
            wait(asyncio.sleep(0))

    handler = collect(call_recipe)
    for message in "ab":
        call_on(loop(), logger.info, message)
    assert handler.messages == list("ab")
    assert call_on(lease_loop(), run, asyncio.sleep(0, "outside a handler")) == "outside a handler"
