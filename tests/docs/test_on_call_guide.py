"""The runbook's commands for a stuck lock and a missing leader do what it says."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest

from recipes.sync import Client, Leadership, Lock, Service
from recipes.testing import EmbeddedNode
from tests.docs.guides.reader import blocks

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SECONDS_MAX = 60


@pytest.fixture
def node() -> Iterator[EmbeddedNode]:
    with EmbeddedNode() as started:
        yield started


def run(block: str, node: EmbeddedNode) -> list[str]:
    """Return the output of each ``kvctl`` command in a block."""
    environment = os.environ | {"KVCTL_ENDPOINTS": node.endpoint, "KVCTL_COMMAND_TIMEOUT": f"{SECONDS_MAX}s"}
    outputs = []
    for line in block.splitlines():
        _kvctl, *arguments = shlex.split(line, comments=True)
        command = [sys.executable, "-m", "recipes.ctl", *arguments]
        outputs.append(subprocess.check_output(command, env=environment, text=True, timeout=SECONDS_MAX))
    return outputs


def only_row(table: str) -> dict[str, str]:
    header, row = table.splitlines()
    return dict(zip(header.split(), row.split(), strict=True))


def test_listed_token_breaks_the_lock(node: EmbeddedNode) -> None:
    [inspect] = blocks("troubleshooting#a-lock-is-stuck")
    [release] = blocks("troubleshooting#break-a-lock")
    with Client(node.endpoint, timeout=SECONDS_MAX) as kv, Lock(kv, "locks/nightly", ttl=600, on_lost="event") as held:
        holder = only_row(run(inspect, node)[-1])
        assert holder["STATE"] == "holds"
        run(release.replace("42", holder["TOKEN"]), node)
        assert held.lost.wait(SECONDS_MAX)


def test_leader_whose_function_has_returned_is_still_listed(node: EmbeddedNode) -> None:
    [inspect] = blocks("troubleshooting#a-service-has-no-leader")
    svc = Service("orders", endpoints=node.endpoint, ttl=600)
    elected = threading.Event()

    @svc.leader("sweep")
    def sweep(leadership: Leadership) -> None:
        elected.set()

    with svc:
        assert elected.wait(SECONDS_MAX)
        elections, workers, _problems = run(inspect, node)
    assert "leaders/orders/sweep" in elections
    assert "SECONDS_LEFT" in elections
    assert "sweep" in workers
