"""kvctl against the newest etcdctl there is: the same command lines, outputs, error lines and exit codes.

A script is run by etcdctl on one genuine etcd and by kvctl on its twin. Ids, ports and durations are masked.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator

import pytest

from kvserver.proto import rpc_pb2
from recipes.ctl.core.usage import ETCDCTL_VERSION
from tests.recipes.ctl.etcdctl_scripts import SCRIPTS, formats
from tests.recipes.ctl.genuine import Server, Step, Twin, plain_client
from tests.support.etcd import newest

pytestmark = [pytest.mark.slow, pytest.mark.release]


@pytest.fixture(scope="module")
def twins() -> Iterator[list[Twin]]:
    """The pair of servers that the module's tests share, once one has asked for it."""
    shared: list[Twin] = []
    yield shared
    for twin in shared:
        twin.stop()


@pytest.fixture
def twin(twins: list[Twin], tmp_path_factory: pytest.TempPathFactory) -> Twin:
    if newest().version != ETCDCTL_VERSION:
        pytest.skip(f"kvctl follows etcdctl {ETCDCTL_VERSION}, which cannot be had here without Go")
    if twins and twins[0].differed:
        twins.pop().stop()
    if not twins:
        twins.append(Twin(Server(tmp_path_factory.mktemp("etcd")), Server(tmp_path_factory.mktemp("etcd"))))
    return twins[0]


@pytest.mark.parametrize("name", SCRIPTS)
def test_kvctl_matches_etcdctl_in_output_errors_and_exit_codes(twin: Twin, name: str) -> None:
    differences = [difference for step in SCRIPTS[name] if (difference := twin.difference(step))]
    assert not differences, "\n".join(differences)


def test_alarms_are_shown_and_cleared_as_etcdctl_does(twin: Twin) -> None:
    raised = rpc_pb2.AlarmRequest(action=rpc_pb2.AlarmRequest.ACTIVATE, alarm=rpc_pb2.NOSPACE)
    for server in (twin.theirs, twin.ours):
        client = plain_client(server.endpoint)
        raised.memberID = int(server.member, 16)
        client.call("Maintenance/Alarm", raised, rpc_pb2.AlarmResponse, 5.0)
        client.close()
    steps = [
        *formats("alarm list", rpc_pb2.AlarmResponse),
        Step("put a 1"),
        Step("endpoint health"),
        Step("endpoint health -w json"),
        Step("endpoint status -w simple", no_output=True),
        Step("user add root:pw"),
        Step("user add without-a-role:pw"),
        Step("auth enable"),
        Step("endpoint health --user=without-a-role:pw"),
        Step("auth disable --user=root:pw"),
        Step("alarm disarm"),
        Step("alarm list"),
        Step("put a 1"),
    ]
    differences = [difference for step in steps if (difference := twin.difference(step))]
    assert not differences, "\n".join(differences)


def test_kvctl_snapshot_save_behaves_like_etcdctl(twin: Twin) -> None:
    for name in ("saved/snapshot", "missing/snapshot"):
        for server in (twin.theirs, twin.ours):
            (server.directory / "saved").mkdir(exist_ok=True)
        difference = twin.difference(Step(f"snapshot save {{directory}}/{name}", errors_only=True))
        assert not difference, difference
    (saved,) = (twin.ours.directory / "saved").iterdir()
    assert saved.name == "snapshot"
    assert hashlib.sha256(saved.read_bytes()[:-32]).digest() == saved.read_bytes()[-32:]
