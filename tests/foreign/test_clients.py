"""What etcd's Go client offers beside plain calls works on our node as on genuine etcd."""

from __future__ import annotations

import subprocess

import pytest

from tests.foreign.build import program
from tests.released.checkout import V0_1, server
from tests.support.clusters import ClusterProcesses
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


def test_go_client_with_reject_old_cluster_refuses_to_connect_to_an_old_server_release() -> None:
    with ClusterProcesses(server(V0_1), 1) as cluster:
        assert said(cluster["m1"].endpoint) == "refused: etcdclient: old cluster version\n"
