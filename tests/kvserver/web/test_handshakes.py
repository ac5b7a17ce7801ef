"""Connections that wait for a handshake or a farewell: none stays open when the listener stops."""

from __future__ import annotations

import asyncio
import socket

import pytest

from kvserver.web.handshakes import linger_close, spawn_for_socket

pytestmark = pytest.mark.asyncio


@pytest.mark.parametrize("turns", [0, 1, 2])
async def test_spawn_for_socket_closes_the_socket_whenever_its_task_is_cancelled(turns: int) -> None:
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    tasks: set[asyncio.Task[None]] = set()
    with theirs:
        spawn_for_socket(ours, linger_close(ours), tasks)
        for _ in range(turns):
            await asyncio.sleep(0)
        (task,) = tasks
        task.cancel()
        await asyncio.wait({task})
        # Let the task's done callbacks run.
        await asyncio.sleep(0)
        assert ours.fileno() == -1
        assert not tasks
