"""The storage layer of Kubernetes' API server gets from our node what it gets from genuine etcd."""

from __future__ import annotations

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.compatibility.foreign.build import place
from tests.support.clusters import OURS, ClusterProcesses
from tests.support.etcd import OLD, newest

pytestmark = pytest.mark.slow

PROGRAM = place("kubernetes")


@pytest.mark.processes
@pytest.mark.skipif(not os.environ.get("TESTS_KUBERNETES"), reason="make campaign NAME=kubernetes")
@pytest.mark.parametrize(("members", "by_streams"), [(1, "true"), (3, "false")])
def test_kubernetes_storage_layer_gets_the_same_results_as_on_the_genuine_server(members: int, by_streams: str) -> None:
    if newest() == OLD:
        pytest.skip("Kubernetes expects a newer etcd, which Go builds")
    arguments = ["--watch-progress-notify-interval=500ms"]

    def said(cluster: ClusterProcesses) -> str:
        command = [PROGRAM, cluster.endpoints, by_streams]
        return subprocess.run(command, capture_output=True, text=True, timeout=200, check=False).stdout

    with (
        ClusterProcesses((newest().etcd, "--log-level=info"), members, args=arguments) as genuine,
        ClusterProcesses(OURS, members, args=arguments) as ours,
        ThreadPoolExecutor() as threads,
    ):
        theirs, answered = threads.map(said, [genuine, ours])
    assert answered == theirs
    assert answered.endswith("the present: a n3\n")
