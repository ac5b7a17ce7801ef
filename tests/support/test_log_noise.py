"""``caplog`` omits what a slow machine or an earlier file causes, and nothing else."""

from __future__ import annotations

import asyncio
import logging
from concurrent.futures import Future
from pathlib import Path

import pytest

import kvserver.node
from recipes.client.event_loops.background import background_loop, lease_loop
from recipes.testing import EmbeddedNode
from tests.support.log_noise import OVERLOAD_WARNINGS, library_tasks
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


@pytest.mark.parametrize("get_loop", [lease_loop, background_loop])
def test_only_the_client_tasks_of_earlier_files_are_omitted(caplog, tasks_of_earlier_files, get_loop):
    logger = logging.getLogger("recipes.client.example")
    started, proceed = Future(), Future()

    async def warn(text: str) -> None:
        logger.warning(text)

    async def linger() -> None:
        started.set_result(None)
        await asyncio.wrap_future(proceed)
        await warn("earlier task")

    lingering = asyncio.run_coroutine_threadsafe(linger(), get_loop())
    started.result(SECONDS_MAX)
    tasks_of_earlier_files.update(library_tasks())
    proceed.set_result(None)
    lingering.result(SECONDS_MAX)
    get_loop().call_soon_threadsafe(logger.warning, "callback")
    asyncio.run_coroutine_threadsafe(warn("own task"), get_loop()).result(SECONDS_MAX)
    assert [text for name, _, text in caplog.record_tuples if name == logger.name] == ["callback", "own task"]
