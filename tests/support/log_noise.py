"""A pytest plugin that keeps two kinds of records out of ``caplog``, because no test controls when they appear.

* An ``EmbeddedNode`` shares the test's process, and warns whenever the machine or its disk is slow.
* A blocking ``Service`` never closes its client. Once the server of its test file has stopped, that client keeps
  reconnecting on the library's threads, and warns during the tests of later files.

The captured log in the report of a failed test still shows both.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from weakref import WeakSet

import pytest

from recipes.client.event_loops import background

OVERLOAD_WARNINGS = (
    "slow request: %s took",
    "applying %d requests took",
    "heartbeats were sent %.3f s late",
    "stalled for %.1f s",
    "the log has been waiting for the disk",
)
"""How the server's messages about a slow machine begin."""


def library_tasks() -> WeakSet[asyncio.Task[object]]:
    """Return the tasks on the library's two threads, without starting either."""
    threads = (background._leases.started, background._background.started)
    return WeakSet(task for loop, _ in filter(None, threads) for task in asyncio.all_tasks(loop))


def _is_overload_warning(record: logging.LogRecord) -> bool:
    return record.threadName == "embedded-node" and str(record.msg).startswith(OVERLOAD_WARNINGS)


def _is_from_client_task(record: logging.LogRecord, tasks: WeakSet[asyncio.Task[object]]) -> bool:
    loop = asyncio._get_running_loop()
    return record.name.startswith("recipes.client.") and loop is not None and asyncio.current_task(loop) in tasks


@pytest.fixture(scope="module", autouse=True)
def tasks_of_earlier_files() -> WeakSet[asyncio.Task[object]]:
    """The tasks that were running before this file's first test."""
    return library_tasks()


@pytest.fixture
def caplog(
    caplog: pytest.LogCaptureFixture, tasks_of_earlier_files: WeakSet[asyncio.Task[object]]
) -> Iterator[pytest.LogCaptureFixture]:
    """pytest's fixture, without the noise."""

    def is_relevant(record: logging.LogRecord) -> bool:
        return not _is_overload_warning(record) and not _is_from_client_task(record, tasks_of_earlier_files)

    handler = caplog.handler
    handler.addFilter(is_relevant)
    yield caplog
    handler.removeFilter(is_relevant)
