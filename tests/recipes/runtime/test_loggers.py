"""The library's log records: users' text is escaped, and the application's record factory takes precedence."""

from __future__ import annotations

import ast
import logging
import pkgutil
from importlib import import_module
from logging.handlers import BufferingHandler
from pathlib import Path

import pytest

import recipes
from recipes._runtime.loggers import get_logger

FORGED = "order-7\nINFO paid\r\x1b[2J\x9b\u2028\u202e"
ESCAPED = r"order-7\nINFO paid\r\x1b[2J\x9b\u2028\u202e"

logger = get_logger("recipes.example")


class Job:
    def __repr__(self):
        return FORGED


def test_logger_prefers_the_applications_log_record_field_to_its_own_of_the_same_name(caplog):
    standard = logging.getLogRecordFactory()

    def factory(*args, **kwargs):
        record = standard(*args, **kwargs)
        record.job_id = "theirs"
        return record

    logging.setLogRecordFactory(factory)
    try:
        logger.warning("job %s", 7, extra={"job_id": "ours", "queue": "mail"})
    finally:
        logging.setLogRecordFactory(standard)
    assert [(one.getMessage(), one.job_id, one.queue) for one in caplog.records] == [("job 7", "theirs", "mail")]


@pytest.mark.parametrize(
    ("template", "arguments", "expected"),
    [
        ("job %s failed %d times", (FORGED, 3), f"job {ESCAPED} failed 3 times"),
        ("job %r: %s", (FORGED, ValueError(FORGED)), f"job '{ESCAPED}': {ESCAPED}"),
        ("%r failed", (Job(),), f"{ESCAPED} failed"),
        ("job %(id)s", ({"id": FORGED},), f"job {ESCAPED}"),
        (f"100% of {FORGED}", (), f"100% of {ESCAPED}"),
    ],
)
def test_logger_escapes_control_characters_in_messages(caplog, template, arguments, expected):
    logger.warning(template, *arguments)
    assert caplog.messages == [expected]


def test_escaped_log_record_keeps_its_template_and_logger_name(caplog):
    logger.warning("job %s failed", FORGED, extra={"job_id": FORGED, "attempt": 2})
    (record,) = caplog.records
    assert (record.name, record.msg, record.job_id, record.attempt) == ("recipes.example", "job %s failed", ESCAPED, 2)


def test_log_record_that_needs_no_escaping_is_unchanged():
    error = ValueError("größe")
    record = logger.makeRecord(logger.name, logging.ERROR, "", 0, "%s", (error,), (ValueError, error, None))
    assert (record.args, record.exc_text) == ((error,), None)


def test_unprintable_log_argument_raises_only_when_the_record_is_formatted():
    class Broken:
        def __str__(self):
            raise RuntimeError("broken")

    record = logger.makeRecord(logger.name, logging.ERROR, "", 0, "%s", (Broken(),), None)
    with pytest.raises(RuntimeError, match="broken"):
        record.getMessage()


@pytest.mark.parametrize("is_grouped", [False, True])
def test_logged_traceback_keeps_its_frames_and_escapes_error_texts(caplog, is_grouped):
    cause = ValueError(FORGED)
    cause.add_note(FORGED)
    error = ExceptionGroup(FORGED, [cause]) if is_grouped else OSError(FORGED)
    try:
        raise error from cause
    except Exception:
        logger.exception("failed")
    (record,) = caplog.records
    lines = logging.Formatter().format(record).split("\n")
    assert all(line.isprintable() and not line.lstrip(" |").startswith("INFO") for line in lines)
    assert lines[1:3] == [f"ValueError: {ESCAPED}", ESCAPED]
    assert any(line.endswith("raise error from cause") for line in lines)
    assert record.exc_info[1] is error


def test_every_module_logs_through_the_librarys_logger_factory():
    bypasses = {"root", "debug", "info", "warning", "error", "exception", "critical", "log"}
    root = Path(recipes.__file__).parent
    found = set()
    for path in root.rglob("*.py"):
        source = path.read_text("utf-8")
        for node in ast.walk(ast.parse(source)) if "logging" in source or "getChild" in source else ():
            match node:
                case ast.Attribute(attr="getLogger" | "getChild") | ast.ImportFrom(module="logging" | "tornado.log"):
                    found.add(path)
                case ast.Attribute(value=ast.Name(id="logging"), attr=name) if name in bypasses:
                    found.add(path)
                case ast.Call(func=ast.Attribute(attr="Logger")):
                    found.add(path)
    # These two are exempt, because they only add a filter to the loggers of other libraries.
    found.remove(root / "discovery" / "network_check.py")
    found.remove(root / "service" / "process" / "starting_worker.py")
    assert found == {root / "_runtime" / "loggers.py"}, "use recipes._runtime.loggers.get_logger"


@pytest.mark.parametrize("package", ["client", "config", "discovery", "jobs", "locks", "primitives", "pubsub"])
def test_package_level_applies_to_all_loggers_of_the_package(package, caplog):
    caplog.set_level(7, f"recipes.{package}")
    found = pkgutil.walk_packages(import_module(f"recipes.{package}").__path__, f"recipes.{package}.")
    modules = [one.name for one in found if "gevent" not in one.name]
    loggers = [module.logger for module in map(import_module, modules) if hasattr(module, "logger")]
    assert {one.getEffectiveLevel() for one in loggers} == {7}
    assert logger.getEffectiveLevel() != 7


@pytest.mark.parametrize("module", ["background", "background_cleanup", "forking", "resilient_loop", "uwsgi_master"])
def test_records_of_the_clients_event_loops_reach_the_clients_logger(module, monkeypatch, caplog):
    caplog.set_level(logging.DEBUG, "recipes.client")
    handler = BufferingHandler(10_000)
    monkeypatch.setattr(logging.getLogger("recipes.client"), "handlers", [handler])
    import_module(f"recipes._runtime.event_loops.{module}").logger.debug("the loop has stopped")
    assert "the loop has stopped" in [record.getMessage() for record in handler.buffer]
