"""``--force-new-cluster``: a member of a lost quorum goes on alone, with all it has."""

from __future__ import annotations

from random import Random

import pytest

from kvserver.config import Config
from kvserver.errors import DataDirError
from kvserver.node.core import log_records
from kvserver.node.core.engine import Engine
from kvserver.node.core.membership import Member, addition, removal
from kvserver.node.start.assembly import assemble
from kvserver.node.start.bootstrap import Identity
from kvserver.node.start.data_dir import encode_identity
from kvserver.proto import rpc_pb2 as pb
from kvserver.raft import Entry, EntryType, HardState
from kvserver.storage import Wal
from tests.support.simfs import SimFileSystem

pytestmark = pytest.mark.slow

FOUNDERS = tuple(Member(at, (f"http://h:{at}",), f"m{at}") for at in (1, 2, 3))


def write_log(entries: list[Entry], hard_state: HardState) -> SimFileSystem:
    """Leave the data directory of member 2 as its process left it."""
    fs = SimFileSystem()
    wal = Wal.create(fs, "/data/member/wal", encode_identity(Identity(9, 2, FOUNDERS)))
    assert not list(wal.replay())
    written = [(log_records.ENTRIES, payload) for payload in log_records.encode_entries(entries)] if entries else []
    wal.write([*written, (log_records.HARD_STATE, log_records.encode_hard_state(hard_state))])
    wal.close()
    return fs


def run(fs: SimFileSystem, *, force: bool = True) -> Engine:
    """Start the member and let it do all it can do by itself."""
    assembly = assemble(Config(data_dir="/data", force_new_cluster=force), fs, Random(0))
    engine, wal = assembly.engine, assembly.data_dir.wal
    engine.start()
    while engine.turn_wanted:
        output = engine.ready()
        if output is None:
            continue
        if output.write is not None:
            if output.write.records:
                wal.write(output.write.records)
            engine.persisted(output.write)
        engine.apply()
        for done, result in engine.notify():
            done(result)
    wal.close()
    assembly.data_dir.lock.release()
    return engine


def founding(*more: Entry) -> list[Entry]:
    return [
        *(Entry(1, at, EntryType.CONF_CHANGE, addition(one).encode()) for at, one in enumerate(FOUNDERS, 1)),
        *more,
    ]


def put(index: int, key: bytes) -> Entry:
    return Entry(2, index, EntryType.NORMAL, log_records.PUT + pb.PutRequest(key=key, value=b"v").SerializeToString())


def remove(index: int, member_id: int) -> Entry:
    return Entry(2, index, EntryType.CONF_CHANGE, removal(member_id).encode())


def test_force_new_cluster_member_leads_alone_and_keeps_uncommitted_entries() -> None:
    fs = write_log(founding(put(4, b"committed"), put(5, b"received")), HardState(2, 3, 4))
    for force in (True, True, False):
        engine = run(fs, force=force)
        assert engine.is_leader
        assert [member.member_id for member in engine.machine.membership.members()] == [2]
        assert engine.machine.membership.removed() == [1, 3]
        assert engine.machine.store.get(b"committed") is not None
        assert engine.machine.store.get(b"received") is not None


def test_force_new_cluster_with_an_empty_data_dir_starts_a_leader() -> None:
    assert run(SimFileSystem()).is_leader


def test_member_without_force_new_cluster_keeps_its_membership_and_does_not_lead() -> None:
    engine = run(write_log(founding(), HardState(2, 3, 3)), force=False)
    assert not engine.is_leader
    assert len(engine.machine.membership.members()) == 3


def test_force_new_cluster_turns_a_learner_into_a_voter() -> None:
    learner = addition(Member(2, ("http://h:2",), is_learner=True))
    others = (addition(FOUNDERS[0]), learner)
    entries = [Entry(1, at, EntryType.CONF_CHANGE, change.encode()) for at, change in enumerate(others, 1)]
    engine = run(write_log(entries, HardState(1, 0, 2)))
    assert engine.is_leader
    assert not engine.machine.membership.members()[0].is_learner


def test_force_new_cluster_fails_on_a_member_that_never_received_data() -> None:
    with pytest.raises(DataDirError, match="member 2 has not received its cluster's data"):
        run(write_log([], HardState(1, 0, 0)))


@pytest.mark.guarantee
@pytest.mark.parametrize("crashes", [False, True])
def test_force_new_cluster_commits_a_pending_removal_of_the_only_other_voter(
    crashes: bool, caplog: pytest.LogCaptureFixture
) -> None:
    fs = write_log(founding(remove(4, 3), remove(5, 1), put(6, b"received")), HardState(2, 2, 4))
    if crashes:
        assemble(Config(data_dir="/data", force_new_cluster=True), fs, Random(0))
        fs.restart()
    engine = run(fs, force=not crashes)
    assert engine.is_leader
    assert engine.machine.membership.removed() == [1, 3]
    assert engine.machine.store.get(b"received") is not None
    assert "with all entries up to 6; removed: 1" in caplog.text


def test_force_new_cluster_does_not_warn_on_a_member_that_is_already_alone(caplog: pytest.LogCaptureFixture) -> None:
    engine = run(write_log(founding(remove(4, 3), remove(5, 1), put(6, b"received")), HardState(2, 2, 5)))
    assert engine.is_leader
    assert "forced" not in caplog.text
