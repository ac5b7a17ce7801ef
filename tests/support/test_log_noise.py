"""``caplog`` omits what a slow machine causes, and nothing else."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

import kvserver.node
from recipes.testing import EmbeddedNode
from tests.support.log_noise import OVERLOAD_WARNINGS
from tests.support.waiting import SECONDS_MAX


def test_only_the_overload_warnings_of_an_embedded_node_are_omitted(caplog):
    logger = logging.getLogger("kvserver.example")

    async def warn() -> None:
        logger.warning("stalled for %.1f s", 1)
        logger.warning("no space")

    with EmbeddedNode() as node:
        asyncio.run_coroutine_threadsafe(warn(), node._loop).result(SECONDS_MAX)
    logger.warning("stalled for %.1f s", 2)
    assert [text for name, _, text in caplog.record_tuples if name == logger.name] == ["no space", "stalled for 2.0 s"]


def test_each_overload_warning_is_a_message_of_the_server():
    source = "".join(path.read_text("utf-8") for path in Path(kvserver.node.__file__).parent.rglob("*.py"))
    assert [start for start in OVERLOAD_WARNINGS if f'"{start}' not in source] == []
