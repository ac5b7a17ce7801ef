"""The same command lines on clusters of ours and of genuine etcd, of one member and of three.

Outputs, errors and exit codes are those of etcdctl on etcd, whether etcdctl or kvctl is given the lines.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from tests.compatibility.differential.clusters import ClusterSide
from tests.compatibility.differential.harness import comparable_table
from tests.recipes.ctl.etcdctl_scripts import SCRIPTS
from tests.recipes.ctl.genuine import Target, Twin
from tests.support.clusters import OURS, ClusterProcesses
from tests.support.etcd import OLD, newest

pytestmark = [pytest.mark.slow, pytest.mark.release]

NAMES = ("put", "get", "del", "txn", "txn, wrong", "lease", "compaction", "endpoint", "cluster", "auth")
"""The scripts in which servers have a part."""

MEASURED = re.compile(r'("ttl":|"TTL" : |remaining\()\d+')
"""What is left of a lease."""


class Cluster(Target):
    """Members that run, of which the first leads and is asked."""

    def __init__(self, directory: Path, program: tuple[str, ...], size: int) -> None:
        self._processes = ClusterProcesses(program, size, args=("--bcrypt-cost=4",), directory=directory).start()
        self._side = ClusterSide("", self._processes)
        self._side.lead("m1")
        super().__init__(directory, self._processes["m1"].endpoint)
        self.member = f"{self._side.ids['m1']:x}"

    def stop(self) -> None:
        """End all members."""
        self._processes.__exit__(None, None, None)

    def mask_ports(self, text: str) -> str:
        """Replace ids and addresses by the members' names, and what depends on how long they are."""
        text = MEASURED.sub(r"\1<left>", self._side.mask(text))
        return comparable_table(text) if text.startswith("┌") else re.sub(" +<cluster>", " <cluster>", text)


@dataclass(frozen=True)
class Kind:
    """How many members a test's clusters have, which program is given the lines, and the clusters if they run."""

    size: int
    program: str
    pairs: list[Twin] = field(default_factory=list)


@pytest.fixture(
    scope="module",
    params=[(1, "kvctl"), (3, "kvctl"), (3, "etcdctl")],
    ids=lambda one: f"{one[1]}, {one[0]}",
)
def kind(request: pytest.FixtureRequest) -> Iterator[Kind]:
    shared = Kind(*request.param)
    yield shared
    for pair in shared.pairs:
        pair.stop()


@pytest.fixture
def twin(kind: Kind, tmp_path_factory: pytest.TempPathFactory) -> Twin:
    if newest() == OLD:
        pytest.skip("etcdctl has other commands and columns since 3.6, and Go has to build it")
    if kind.pairs and kind.pairs[0].differed:
        kind.pairs.pop().stop()
    if not kind.pairs:
        theirs = Cluster(tmp_path_factory.mktemp("etcd"), (newest().etcd, "--log-level=info"), kind.size)
        ours = Cluster(tmp_path_factory.mktemp("ours"), OURS, kind.size)
        kind.pairs.append(Twin(theirs, ours, kind.program))
    return kind.pairs[0]


@pytest.mark.processes
@pytest.mark.parametrize("name", NAMES)
def test_cluster_commands_match_etcd_in_output_errors_and_exit_codes(twin: Twin, name: str) -> None:
    differences = [difference for step in SCRIPTS[name] if (difference := twin.difference(step))]
    assert not differences, "\n".join(differences)


def test_cli_compatibility_suite_for_clusters_covers_at_least_150_distinct_commands() -> None:
    assert len({(step.arguments, step.stdin) for name in NAMES for step in SCRIPTS[name]}) >= 150
