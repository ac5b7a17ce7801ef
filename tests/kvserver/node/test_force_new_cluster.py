"""``--force-new-cluster``: a member of a lost quorum goes on alone, with all it has."""

from __future__ import annotations

import errno
import time
from contextlib import suppress
from itertools import count
from random import Random

import pytest

from kvserver import limits
from kvserver.config import Config
from kvserver.errors import DataDirError, MemberFencedError, StartupError
from kvserver.node.core import log_records
from kvserver.node.core.engine import Engine
from kvserver.node.core.membership import Member, addition
from kvserver.node.start.assembly import assemble
from kvserver.node.start.revision_bump import clock_revision
from kvserver.raft import Entry, EntryType, HardState
from kvserver.storage import IncompleteDataError, StorageFailedError, Wal
from tests.kvserver.node.written_logs import FOUNDERS, SEGMENT_BYTES, founding, put, remove, run, write_log
from tests.support.simfs import Fault, SimFileSystem, crash_points

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the disk small, because each crash point copies it."""
    monkeypatch.setattr("kvserver.node.start.assembly.segment_bytes", lambda quota: SEGMENT_BYTES)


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


def survivor() -> SimFileSystem:
    """Return the disk of a member of three that has one committed write, and one that it has only received."""
    fs = write_log(founding(put(4, b"committed"), put(5, b"received")), HardState(2, 3, 4))
    run(fs, force=False)
    return fs


def check_forced(engine: Engine, since: float) -> None:
    """Check that a member is alone, has all its data, and has passed the revisions that others used until ``since``."""
    store = engine.machine.store
    assert engine.is_leader
    assert engine.machine.membership.removed() == [1, 3]
    assert store.get(b"committed") is not None
    assert store.get(b"received") is not None
    assert store.revision >= clock_revision(since, 0)
    assert store.removed_revision == store.compact_revision, "later compactions would wait for this one"


@pytest.mark.guarantee
def test_force_raises_the_revision_once() -> None:
    fs, since = survivor(), time.time()
    revisions = set()
    for force in (True, True, False, True):
        engine = run(fs, force=force)
        check_forced(engine, since)
        revisions.add(engine.machine.store.revision)
    assert len(revisions) == 1


def test_force_raises_the_revision_although_the_clock_is_not_set(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time", lambda: 0.0)
    assert run(survivor()).machine.store.revision > limits.RESTORE_BUMP_REVISIONS


@pytest.mark.guarantee
def test_force_survives_a_power_loss_at_each_of_its_writes(caplog: pytest.LogCaptureFixture) -> None:
    before, since = survivor().image(), time.time()
    recorded = SimFileSystem(before, record=True)
    run(recorded)
    assert recorded.journal is not None
    outcomes = set()
    for _, image in crash_points(recorded.journal, before):
        # A restart without the flag shows that the new cluster was forced either completely or not at all.
        engine = run(SimFileSystem(image), force=False)
        outcomes.add(engine.is_leader)
        if engine.is_leader:
            check_forced(engine, since)
        else:
            assert (len(engine.machine.membership.members()), engine.machine.store.revision) == (3, 2)
        check_forced(run(SimFileSystem(image)), since)
    assert outcomes == {False, True}
    assert "later writes are lost" not in caplog.text


def test_force_can_be_repeated_after_an_io_error_at_each_of_its_operations() -> None:
    before, since = survivor().image(), time.time()
    for nth in count(1):
        fs = SimFileSystem(before)
        fault = fs.inject(Fault(nth, errno.EIO))
        with suppress(StartupError, StorageFailedError, OSError):
            assemble(Config(data_dir="/data", force_new_cluster=True), fs, Random(0))
        if not fault.hits:
            break
        fs.heal()
        fs.restart()
        check_forced(run(fs), since)
    assert nth > 10


@pytest.mark.guarantee
@pytest.mark.parametrize("is_deleted", [False, True])
def test_loss_of_the_snapshot_of_a_force_never_lowers_the_revision(is_deleted: bool) -> None:
    before, since = survivor().image(), time.time()
    recorded = SimFileSystem(before, record=True)
    run(recorded)
    assert recorded.journal is not None
    refusals = 0
    for _, image in crash_points(recorded.journal, before):
        for path in [path for path in image.files if path.endswith(".snap")]:
            damaged = image.without(path) if is_deleted else image.with_file(path, image.files[path][:-9])
            if run(SimFileSystem(image), force=False).is_leader:
                with pytest.raises(IncompleteDataError, match="is missing or damaged"):
                    run(SimFileSystem(damaged))
                refusals += 1
            else:
                check_forced(run(SimFileSystem(damaged)), since)
    assert refusals


def regrow(fs: SimFileSystem) -> None:
    """Add a second voter to the log of a forced member."""
    raft = run(fs).raft
    index = raft.last_index() + 1
    entry = Entry(raft.term, index, EntryType.CONF_CHANGE, addition(Member(4, ("http://h:4",), "m4")).encode())
    wal = Wal.open(fs, "/data/member/wal")
    list(wal.replay())
    entries = [(log_records.ENTRIES, payload) for payload in log_records.encode_entries([entry])]
    wal.write([*entries, (log_records.HARD_STATE, log_records.encode_hard_state(HardState(raft.term, 2, index)))])
    wal.close()


@pytest.mark.guarantee
@pytest.mark.parametrize("gets_join_tokens", [False, True])
def test_forgotten_flag_is_ignored_until_a_start_without_it(gets_join_tokens: bool) -> None:
    fs = survivor()
    regrow(fs)
    if gets_join_tokens:
        fs.mkdir("/data/member/cluster")
    for force, members in ((True, 2), (True, 2), (False, 2), (True, 1)):
        assert len(run(fs, force=force).machine.membership.members()) == members


def test_member_that_was_fenced_with_a_forgotten_flag_can_be_forced_again() -> None:
    fs = survivor()
    regrow(fs)
    wal = Wal.open(fs, "/data/member/wal")
    list(wal.replay())
    wal.set_fenced(True)
    wal.close()
    for force in (True, False):
        with pytest.raises(MemberFencedError):
            run(fs, force=force)
    assert run(fs).is_leader
