"""A pytest plugin that keeps an ``EmbeddedNode``'s warnings about a slow machine or disk out of ``caplog``.

No test controls when they appear. The captured log in the report of a failed test still shows them.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest

OVERLOAD_WARNINGS = (
    "slow request: %s took",
    "applying %d requests took",
    "heartbeats were sent %.3f s late",
    "stalled for %.1f s",
    "the log has been waiting for the disk",
)
"""How the server's messages about a slow machine begin."""


def _is_relevant(record: logging.LogRecord) -> bool:
    return record.threadName != "embedded-node" or not str(record.msg).startswith(OVERLOAD_WARNINGS)


@pytest.fixture
def caplog(caplog: pytest.LogCaptureFixture) -> Iterator[pytest.LogCaptureFixture]:
    """pytest's fixture, without the noise."""
    handler = caplog.handler
    handler.addFilter(_is_relevant)
    yield caplog
    handler.removeFilter(_is_relevant)
