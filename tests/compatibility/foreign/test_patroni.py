"""Patroni, which lets PostgreSQL servers choose their leader, is told by our node what genuine etcd tells it."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.etcd import GenuineEtcd, newest
from tests.support.processes import NodeProcess, ServerProcess

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.release]


def test_patroni_failover_behaves_as_on_etcd() -> None:
    servers: list[ServerProcess] = [GenuineEtcd(release=newest()), NodeProcess()]
    with servers[0], servers[1]:
        theirs, ours = (
            subprocess.run(
                [sys.executable, "-m", "tests.compatibility.foreign.patroni_store", server.endpoint],
                capture_output=True,
                text=True,
                timeout=90,
                check=True,
            ).stdout
            for server in servers
        )
    assert ours == theirs
    assert ours.endswith("who leads: second\n")
