"""What etcd's Go client offers beside plain calls works on our node as on genuine etcd."""

from __future__ import annotations

import subprocess

import pytest

from tests.compatibility.foreign.build import program
from tests.support.etcd import GenuineEtcd, newest
from tests.support.processes import NodeProcess, ServerProcess

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(600), pytest.mark.release]


def said(endpoint: str) -> str:
    done = subprocess.run([program("clients"), endpoint], capture_output=True, text=True, timeout=90, check=False)
    return done.stdout


def test_go_client_packages_behave_as_on_etcd() -> None:
    servers: list[ServerProcess] = [GenuineEtcd(release=newest()), NodeProcess()]
    with servers[0], servers[1]:
        theirs, ours = (said(server.endpoint) for server in servers)
    assert ours == theirs
    assert ours.endswith("streamed 1501 of 1501\n")
