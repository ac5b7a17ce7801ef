"""Leases age while an embedded server is not running for lack of users."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from kvserver.system.embedded_files import EmbeddedFiles
from recipes.sync import Client
from tests.embedded.test_lifecycle import client, wait_for_exit
from tests.support.embedded import end_servers
from tests.support.waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.usefixtures("short_idle")]

HOUR = 3600


def deadlines_after(seconds: float, data_dir: Path) -> str:
    """Wait for the server's exit, and return its file as if it had been written that long ago."""
    wait_for_exit(data_dir)
    saved = json.loads(file_of(data_dir).read_text())
    saved["deadlines"] = [(lease_id, deadline - seconds) for lease_id, deadline in saved["deadlines"]]
    return json.dumps(saved)


def file_of(data_dir: Path) -> Path:
    return Path(EmbeddedFiles(str(data_dir)).deadlines)


def put_leased(kv: Client, key: str, ttl: int) -> int:
    lease = kv.grant_lease(ttl)
    kv.put(key, "value", lease=lease)
    return lease


def test_leases_keep_aging_while_the_embedded_server_is_stopped(data_dir: Path) -> None:
    with client(data_dir) as kv:
        put_leased(kv, "short", HOUR)
        long = put_leased(kv, "long", 3 * HOUR)
    file_of(data_dir).write_text(deadlines_after(2 * HOUR, data_dir))

    with client(data_dir) as kv:
        assert 0 < kv.lease_ttl(long) <= HOUR
        until(lambda: kv.get("short") is None)


def test_embedded_server_ignores_an_outdated_or_truncated_lease_deadline_file(data_dir: Path) -> None:
    with client(data_dir) as kv:
        lease = put_leased(kv, "key", HOUR)
    outdated = deadlines_after(2 * HOUR, data_dir)

    for text in (outdated[:-1], outdated):  # the first server stands for any that may have renewed the lease
        file_of(data_dir).write_text(text)
        with client(data_dir) as kv:
            assert kv.lease_ttl(lease) > HOUR / 2
        end_servers(data_dir)
