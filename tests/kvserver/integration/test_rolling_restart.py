"""Members that are stopped while others' clients watch and write: real processes, and clients that others wrote."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from tests.kvserver.integration.etcdctl import ctl
from tests.kvserver.integration.restarts import restart_under_writes
from tests.support.clusters import OURS, ClusterProcesses
from tests.support.etcd import OLD, etcdctl_environment, newest
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.release]

CLIENTS: dict[str, Callable[[], Sequence[str]]] = {
    "etcdctl 3.5.1": lambda: (OLD.etcdctl,),
    "newest etcdctl": lambda: (newest().etcdctl,),
    "kvctl": lambda: (sys.executable, "-m", "recipes.ctl"),
}


def revisions(output: Path) -> list[int]:
    """Return the revisions of all events that a watch has printed as JSON."""
    found = []
    for line in output.read_text().splitlines():
        if line.startswith("{") and '"Events"' in line:
            found += [event["kv"]["mod_revision"] for event in json.loads(line)["Events"] or ()]
    return found


def test_watches_have_no_gap_during_a_rolling_restart(tmp_path: Path) -> None:
    """A rolling restart. The watches have three members to choose from, so each is cut off at least once."""
    watches: dict[str, subprocess.Popen[bytes]] = {}
    with ClusterProcesses(OURS) as cluster:
        written: list[int] = []

        def put(member: str) -> None:
            answer = json.loads(ctl(cluster[member], "put", "k", "v", "-w", "json"))
            written.append(int(answer["header"]["revision"]))

        try:
            for name, program in CLIENTS.items():
                with (tmp_path / name).open("wb") as output:
                    watches[name] = subprocess.Popen(
                        [*program(), "watch", "k", "--rev=1", "-w", "json"],
                        stdout=output,
                        stderr=subprocess.STDOUT,
                        env=etcdctl_environment(cluster.endpoints),
                    )
            put("m1")

            def all_were_told() -> bool:
                return all(written[-1] in revisions(tmp_path / name) for name in watches)

            def what_they_said() -> str:
                return "\n".join(f"{name}: {(tmp_path / name).read_text()[-1000:]}" for name in watches)

            until(all_were_told, what_they_said)
            for stopped, other in (("m1", "m2"), ("m2", "m3"), ("m3", "m1")):
                cluster[stopped].stop()
                put(other)
                until(all_were_told, what_they_said)
                cluster[stopped].start()
                put(stopped)
            until(all_were_told, what_they_said)
            for name, watch in watches.items():
                assert watch.poll() is None, name
                seen = revisions(tmp_path / name)
                assert seen == sorted(set(seen)), name
                assert set(written) <= set(seen), name
        finally:
            for watch in watches.values():
                watch.kill()
                watch.wait()


# The timeout is long because the test may have to build the Go client first.
@pytest.mark.timeout(600)
def test_no_write_fails_while_every_member_is_restarted_in_turn() -> None:
    writers = restart_under_writes(rounds=1)
    assert [failure for writer in writers for failure in writer.failures] == []
    assert [writer.stored for writer in writers] == [writer.acknowledged for writer in writers]
