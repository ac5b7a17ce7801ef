"""Data directories of earlier releases open whole."""

from __future__ import annotations

import json
import re
import tarfile
from pathlib import Path
from random import Random
from typing import Any

import pytest

from kvserver.cluster.pki.trust_ledger import TrustLedger
from kvserver.config import Config
from kvserver.node.service import NodeService
from kvserver.proto import rpc_pb2 as pb
from tests.kvserver.node.data_dirs import DIRECTORY, contents
from tests.support.member import Member
from tests.support.simfs import Image, SimFileSystem
from tests.support.suites import in_release


def unpack(path: Path) -> tuple[Image, dict[str, Any]]:
    """Return a kept data directory, and what its member's clients saw."""
    files = {}
    directories = []
    with tarfile.open(path) as archive:
        for entry in archive:
            content = archive.extractfile(entry)
            if content is None:
                directories.append(f"/{entry.name}")
            else:
                files[f"/{entry.name}"] = content.read()
    return Image(files, tuple(directories)), json.loads(files.pop("/contents.json"))


class Opened(Member):
    """Today's member on a directory, with the flags that it had."""

    def __init__(self, image: Image, expected: dict[str, Any], kept_entries: int = 0) -> None:
        (own,) = expected["members"]
        config = Config(
            name=own["name"],
            data_dir="/data",
            initial_advertise_peer_urls=tuple(own["peerURLs"]),
            snapshot_catchup_entries=kept_entries,
        )
        super().__init__(SimFileSystem(image), config, started=False)
        self.service = NodeService(
            self.engine, clock=self, rng=Random(0), request_bytes_max=10**6, txn_operations_max=100
        )
        self.engine.background_tasks.client_urls = tuple(own["clientURLs"])
        self.driver.start()
        self.settle()
        assert self.driver.fault is None

    def call(self, path: str, request: Any, response: Any) -> Any:
        """Make a call as ``data_dirs.Api`` does."""
        if path == "Auth/UserList":
            return response(users=[user.name.decode() for user in self.machine.auth.dump().users])
        answers: list[Any] = []
        method = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", path.split("/")[1]).lower()
        getattr(self.service, method)(request, answers.append)
        self.settle()
        (answer,) = answers
        assert isinstance(answer, bytes), answer
        return response.FromString(answer)

    def contents(self) -> dict[str, Any]:
        """Return what its clients see."""
        found = {**contents(self.call), "removed": self.machine.membership.removed()}
        if tokens := TrustLedger(self.engine).tokens():
            found["tokens"] = sorted(token.id for token in tokens)
        return dict(json.loads(json.dumps(found)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "kept_entries", [0, in_release(5000)], ids=["applied before it begins", "applied by the member"]
)
@pytest.mark.parametrize("with_snapshot", [True, False], ids=["snapshot and log", "log alone"])
@pytest.mark.parametrize("path", sorted(DIRECTORY.glob("*.tar.xz")), ids=lambda path: path.name.removesuffix(".tar.xz"))
def test_data_dir_of_an_earlier_release_opens_with_all_its_contents(
    path: Path, with_snapshot: bool, kept_entries: int
) -> None:
    image, expected = unpack(path)
    assert len(expected["revisions"]) > 20
    assert expected["leases"]
    assert expected["alarms"]
    assert expected["removed"]
    snapshots = [name for name in image.files if name.endswith(".snap")]
    assert snapshots
    if not with_snapshot:
        # The log still begins with the first entry, so replaying it must give the same state as the snapshot. That
        # exercises every kind of entry.
        for name in snapshots:
            image = image.without(name)
    member = Opened(image, expected, kept_entries)
    assert member.contents() == expected
    # The old data directory accepts new writes, and opens again afterwards.
    member.service.alarm(
        pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, memberID=expected["member_id"], alarm=pb.NOSPACE),
        lambda answer: None,
    )
    member.settle()
    put = pb.PutRequest(key=b"new")
    member.service.put(put.SerializeToString(), put, lambda answer: None)
    member.call("Maintenance/Defragment", pb.DefragmentRequest(), pb.DefragmentResponse)
    after = member.contents()
    assert len(after["revisions"]) == len(expected["revisions"]) + 1
    assert not after["alarms"]
    assert Opened(member.fs.disk.after([]), expected).contents() == after
