"""The replicated state: equal entries give equal bytes, however they were come by."""

from __future__ import annotations

import logging
from random import Random
from typing import Any

import orjson
import pytest

from kvserver import errors
from kvserver.auth.changes import CHANGES
from kvserver.auth.store import READWRITE
from kvserver.errors import DataDirError, KvError
from kvserver.mvcc.ranges import run
from kvserver.mvcc.txn import SLICE_OPERATIONS, Operation, Txn
from kvserver.node.core import log_records
from kvserver.node.core.membership import Member, addition, removal
from kvserver.node.core.response_headers import HeaderEncoder
from kvserver.node.core.state_machine import LongEntry, StateMachine
from kvserver.node.core.transport import Result
from kvserver.node.start.replay import replay
from kvserver.proto import rpc_pb2 as pb
from kvserver.proto.auth_pb2 import Permission
from kvserver.raft import ConfChange, ConfChangeSingle, ConfChangeType, ConfState, Entry, EntryType
from kvserver.raft.confchange import apply_change
from kvserver.version import DATA_FORMAT
from tests.kvserver.node.entries import apply, entry_of
from tests.kvserver.node.shell import CLUSTER, MEMBER, new_machine

KEYS = [b"a", b"b", b"c", b"d", b"e", b"f"]


def random_operation(rng: Random, depth: int = 0) -> pb.RequestOp:
    """One operation of a txn; a txn may write a key once, so keys are drawn without coming back."""
    action = rng.randrange(4 if depth < 2 else 3)
    if action == 0:
        return pb.RequestOp(request_put=pb.PutRequest(key=rng.choice(KEYS), value=rng.randbytes(5), prev_kv=True))
    if action == 1:
        return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=rng.choice(KEYS), prev_kv=True))
    if action == 2:
        return pb.RequestOp(request_range=pb.RangeRequest(key=b"a", range_end=b"\0", limit=rng.randrange(4)))
    return pb.RequestOp(request_txn=random_txn(rng, depth + 1))


def random_txn(rng: Random, depth: int = 0) -> pb.TxnRequest:
    compare = pb.Compare(
        key=rng.choice(KEYS),
        target=pb.Compare.VERSION,
        result=rng.choice([pb.Compare.EQUAL, pb.Compare.GREATER]),
        version=rng.randrange(3),
    )
    return pb.TxnRequest(
        compare=[compare],
        success=[random_operation(rng, depth) for _ in range(rng.randrange(3))],
        failure=[random_operation(rng, depth) for _ in range(rng.randrange(2))],
    )


def random_request(rng: Random, revision: int) -> tuple[bytes, object]:
    lease = rng.randrange(1, 6)
    action = rng.randrange(25)
    key = rng.choice(KEYS)
    if action < 8:
        return log_records.PUT, pb.PutRequest(
            key=key, value=rng.randbytes(rng.randrange(30)), lease=rng.choice([0, 0, lease]), prev_kv=rng.random() < 0.5
        )
    if action == 8:
        return log_records.PUT, pb.PutRequest(key=key, value=b"kept lease", ignore_lease=True)
    if action == 9:
        return log_records.PUT, pb.PutRequest(key=key, lease=lease, ignore_value=True)
    if action < 12:
        return log_records.DELETE_RANGE, pb.DeleteRangeRequest(key=key, range_end=rng.choice([b"", b"\0", b"z"]))
    if action < 15:
        return log_records.TXN, random_txn(rng)
    if action == 15:
        return log_records.COMPACT, pb.CompactionRequest(
            revision=revision - rng.randrange(-2, 20), physical=rng.random() < 0.5
        )
    if action < 18:
        return log_records.LEASE_GRANT, pb.LeaseGrantRequest(ID=lease, TTL=rng.randrange(100))
    if action == 18:
        return log_records.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=lease)
    if action < 24:
        alarm, change = rng.choice([pb.NOSPACE, pb.CORRUPT]), pb.AlarmRequest.DEACTIVATE
    else:
        alarm, change = rng.choice([pb.NOSPACE, pb.NOSPACE, pb.CORRUPT]), pb.AlarmRequest.ACTIVATE
    return log_records.ALARM, pb.AlarmRequest(action=change, memberID=1, alarm=alarm)


def outcome(result: Result) -> tuple[object, ...]:
    return (type(result), result.message) if isinstance(result, KvError) else (result,)


@pytest.mark.parametrize("seed", range(10))
def test_state_machines_that_applied_the_same_entries_have_identical_snapshots(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One has the parsed requests, one has the log alone, one leads, one has no clients, one was restored from a
    snapshot on the way, and one starts from its log."""
    if seed % 2:
        # Make the state machines that get only the log entry, and no parsed request, decode every txn in steps.
        monkeypatch.setattr("kvserver.mvcc.txn.TXN_BYTES_AT_ONCE", 0)
        monkeypatch.setattr("kvserver.mvcc.txn.APPLY_KEYS_AT_ONCE", 0)
        monkeypatch.setattr("kvserver.mvcc.txn.SLICE_OPERATIONS", 1)
    rng = Random(seed)
    proposer, follower, unasked = new_machine(), new_machine(), new_machine()
    proposer.lessor.promote(100.0)
    proposer.now = 1e6
    restored = None
    entries = []
    for index in range(1, 400):
        kind, request = random_request(rng, proposer.store.revision)
        entry = entry_of(index, kind, request)
        entries.append(entry)
        parsed = Txn(request) if isinstance(request, pb.TxnRequest) else request
        answers = [outcome(apply(proposer, entry, parsed)), outcome(apply(follower, entry, None))]
        apply(unasked, entry, None, unasked=True)
        if restored is not None:
            answers.append(outcome(apply(restored, entry, None)))
        assert answers == [answers[0]] * len(answers), request
        if index == 200:
            restored = new_machine()
            restored.restore(follower.snapshot(), "in between")
    assert restored is not None
    started = new_machine()
    replay(started, entries)
    for job in started.jobs:
        run(job.steps)
    for other in (follower, unasked, restored, started):
        assert other.store.hash_kv() == proposer.store.hash_kv()
        assert list(other.snapshot()) == list(proposer.snapshot())
    # The bound is low because alarms reject some of the random requests.
    assert proposer.store.revision > 60


@pytest.mark.parametrize("nested", [False, True])
@pytest.mark.parametrize("parsed", [False, True])
def test_long_txn_is_parsed_and_authorized_in_bounded_steps(
    nested: bool, parsed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither to take it apart, on a member that has it from the log, nor to judge whether its user may."""
    machine = new_machine()
    auth = machine.auth
    for user in ("root", "ann"):
        auth.add_user(user, "")
        auth.add_role(user)
        auth.grant_role(user, user)
    auth.grant_permission("ann", Permission(permType=READWRITE, key=b"k", range_end=b"l"))
    machine.apply(
        entry_of(1, log_records.AUTH_CHANGE + bytes([CHANGES["AuthEnable"].number]), pb.AuthEnableRequest()), None
    )
    assert auth.enabled
    looked_at = [0]
    take, check = Txn._requests, auth.check_range

    def counted_take(txn: Txn, operations: list[pb.RequestOp], operations_max: int) -> list[Operation]:
        looked_at[-1] += len(operations)
        return take(txn, operations, operations_max)

    def counted_check(*args: Any, **kwargs: Any) -> None:
        looked_at[-1] += 1
        check(*args, **kwargs)

    puts = [pb.RequestOp(request_put=pb.PutRequest(key=b"k%d" % number)) for number in range(2000)]
    if nested:
        puts = [pb.RequestOp(request_txn=pb.TxnRequest(success=puts[n : n + 50])) for n in range(0, 2000, 50)]
    request = pb.TxnRequest(success=puts)
    txn = Txn(request) if parsed else None
    monkeypatch.setattr(Txn, "_requests", counted_take)
    monkeypatch.setattr(auth, "check_range", counted_check)
    name = log_records.encode_name("ann", auth.revision)
    entry = machine.apply(entry_of(2, name + log_records.TXN, request), txn)
    assert isinstance(entry, LongEntry)
    for _ in entry.steps:
        looked_at.append(0)
    assert machine.store.revision == 2
    assert len(machine.store) == 2000
    assert sum(looked_at) >= (2000 if parsed else 4000)
    assert max(looked_at) <= 2 * SLICE_OPERATIONS


def test_empty_entry_leaves_the_state_machine_unchanged() -> None:
    machine = new_machine()
    before = list(machine.snapshot())
    assert machine.apply(Entry(1, 1, EntryType.NORMAL, b""), None) == b""
    assert list(machine.snapshot()) == before


def test_unknown_entry_kind_is_reported_with_its_index() -> None:
    with pytest.raises(
        DataDirError, match=r"entry 12 is of kind 250, which this version does not support: .* newer version"
    ):
        new_machine().apply(Entry(1, 12, EntryType.NORMAL, b"\xfa..."), None)


def test_cluster_version_of_a_later_data_format_stops_the_member() -> None:
    entry = Entry(1, 12, EntryType.NORMAL, log_records.FORMAT_VERSION + b"3.7.0+%d" % (DATA_FORMAT + 1))
    with pytest.raises(DataDirError, match=f"data format {DATA_FORMAT + 1}, but this version reads up to"):
        new_machine().apply(entry, None)


def test_conf_change_entry_adds_the_member_to_the_membership(caplog: pytest.LogCaptureFixture) -> None:
    machine = new_machine()
    member = Member(MEMBER, ("http://127.0.0.1:2380",))
    change = ConfChange(
        (ConfChangeSingle(ConfChangeType.ADD_NODE, MEMBER),), context=member.message().SerializeToString()
    )
    assert machine.apply(Entry(1, 1, EntryType.CONF_CHANGE, change.encode()), None) == b""
    assert machine.conf_changes == [change]
    assert machine.membership.members() == [member]
    published = pb.Member(ID=MEMBER, name="n", clientURLs=["http://127.0.0.1:2379"])
    with caplog.at_level(logging.INFO):
        machine.apply(entry_of(2, log_records.MEMBER_PUBLISH, published), None)
        machine.apply(Entry(1, 3, EntryType.NORMAL, log_records.CLUSTER_VERSION + b"3.5.0"), "3.5.0")
    assert machine.membership.members()[0].name == "n"
    assert machine.membership.cluster_version == "3.5.0"
    assert "published" in caplog.text
    assert "enabled capabilities for version 3.5.0" in caplog.text


def test_invalid_conf_change_alters_neither_the_membership_nor_the_raft_voters() -> None:
    machine = new_machine()
    for index, change in enumerate([addition(Member(1, ("http://h:1",))), addition(Member(2, ("http://h:1",)))], 1):
        result = machine.apply(Entry(1, index, EntryType.CONF_CHANGE, change.encode()), None)
    assert isinstance(result, errors.PeerUrlExistsError)
    state = ConfState()
    for change in machine.conf_changes:
        state = apply_change(state, change)
    assert state.voters == (1,) == tuple(member.member_id for member in machine.membership.members())


def test_state_machine_snapshot_keeps_removed_member_ids() -> None:
    machine = new_machine()
    for change in (addition(Member(1, ("http://h:1",))), addition(Member(2, ("http://h:2",))), removal(2)):
        assert machine.apply(Entry(1, 1, EntryType.CONF_CHANGE, change.encode()), None) == b""
    restored = new_machine()
    restored.restore(machine.snapshot(), "the snapshot")
    assert restored.membership.removed() == [2]
    assert isinstance(
        restored.apply(Entry(1, 2, EntryType.CONF_CHANGE, addition(Member(2, ("http://h:2",))).encode()), None),
        errors.MemberNotFoundError,
    )


def test_alarms_are_listed_by_member_id_and_alarm_responses_list_only_changes() -> None:
    machine = new_machine()

    def alarm(action: pb.AlarmRequest.AlarmAction.ValueType, member: int, kind: pb.AlarmType.ValueType) -> int:
        request = pb.AlarmRequest(action=action, memberID=member, alarm=kind)
        result = machine.apply(entry_of(1, log_records.ALARM, request), request)
        assert isinstance(result, bytes)
        return len(pb.AlarmResponse.FromString(result).alarms)

    assert alarm(pb.AlarmRequest.ACTIVATE, 9, pb.NOSPACE) == 1
    assert alarm(pb.AlarmRequest.ACTIVATE, 3, pb.NOSPACE) == 1
    assert alarm(pb.AlarmRequest.DEACTIVATE, 4, pb.NOSPACE) == 0
    assert [item.memberID for item in machine.alarms()] == [3, 9]
    assert machine.no_space
    assert alarm(pb.AlarmRequest.DEACTIVATE, 9, pb.NOSPACE) == 1
    assert machine.no_space
    assert alarm(pb.AlarmRequest.DEACTIVATE, 3, pb.NOSPACE) == 1
    assert not machine.no_space


def test_log_entry_whose_request_fails_leaves_the_state_machine_unchanged() -> None:
    machine = new_machine()
    before = list(machine.snapshot())
    for kind, request, error in (
        (log_records.PUT, pb.PutRequest(key=b"k", lease=4), errors.LeaseNotFoundError),
        (log_records.PUT, pb.PutRequest(key=b"k", ignore_value=True), errors.KeyNotFoundError),
        (log_records.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=4), errors.LeaseNotFoundError),
        (log_records.LEASE_GRANT, pb.LeaseGrantRequest(ID=4, TTL=1 << 40), errors.LeaseTtlTooLargeError),
        (log_records.COMPACT, pb.CompactionRequest(revision=77), errors.FutureRevisionError),
    ):
        assert type(machine.apply(entry_of(1, kind, request), request)) is error
    assert list(machine.snapshot()) == before


# -- snapshots ---------------------------------------------------------------------------------------------------------


def changed(chunks: list[bytes], **fields: object) -> list[bytes]:
    return [orjson.dumps({**orjson.loads(chunks[0]), **fields}), *chunks[1:]]


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"format": 6}, "here: snapshot format 6, this version reads up to 5"),
        ({"format": 2}, "here: invalid snapshot header"),
        ({"format": 2, "auth": {"users": []}}, "here: invalid auth data in the snapshot"),
        ({"cluster_id": "64"}, "here: the snapshot belongs to cluster 64, but the log to cluster 63: .* files of two"),
        ({"members": None}, "here: invalid snapshot header"),
        ({"members": ["zz"]}, "here: invalid snapshot header"),
        ({"leases": [[1]]}, "here: invalid snapshot header"),
        ({"conf_state": {}}, "here: invalid snapshot header"),
    ],
)
def test_state_machine_restore_rejects_an_incompatible_snapshot(fields: dict[str, object], message: str) -> None:
    assert CLUSTER == 0x63
    chunks = list(new_machine().snapshot())
    with pytest.raises(DataDirError, match=message):
        new_machine().restore(iter(changed(chunks, **fields)), "here")


@pytest.mark.parametrize("cut", [0, 1])
def test_state_machine_restore_rejects_a_truncated_snapshot(cut: int) -> None:
    chunks = list(new_machine().snapshot())
    with pytest.raises(DataDirError, match=r"here: invalid .*snapshot"):
        new_machine().restore(iter(chunks[:cut]), "here")


def test_snapshot_header_with_invalid_json_is_rejected() -> None:
    with pytest.raises(DataDirError, match="here: invalid snapshot header"):
        new_machine().restore(iter([b"\0\1"]), "here")


def test_state_machine_snapshot_excludes_later_writes() -> None:
    machine = new_machine()
    request = pb.PutRequest(key=b"k", value=b"1")
    apply(machine, entry_of(1, log_records.PUT, request), request)
    taken = machine.snapshot()
    request = pb.PutRequest(key=b"k", value=b"2")
    apply(machine, entry_of(2, log_records.PUT, request), request)
    restored = new_machine()
    restored.restore(taken, "taken")
    assert restored.applied_index == 1
    assert restored.store.revision == 2


def test_sliced_snapshot_of_leases_excludes_later_grants_and_revokes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvserver.lease.lessor.LEASE_LIST_SLICE", 2)
    machine = new_machine()
    for number in range(1, 6):
        request = pb.LeaseGrantRequest(ID=10 - number, TTL=100 + number)
        apply(machine, entry_of(number, log_records.LEASE_GRANT, request), request)
    wanted = machine.lessor.snapshot()
    chunks = machine.snapshot()
    assert next(chunks) == b""
    machine.lessor.revoke(7)
    machine.lessor.grant(77, 60)
    restored = new_machine()
    restored.restore(chunks, "taken")
    assert restored.lessor.snapshot() == wanted


def test_response_header_has_the_local_member_id() -> None:
    one = StateMachine(HeaderEncoder(CLUSTER, 1), lease_ttl_min_seconds=2, progress_interval_ticks=1)
    two = StateMachine(HeaderEncoder(CLUSTER, 2), lease_ttl_min_seconds=2, progress_interval_ticks=1)
    request = pb.PutRequest(key=b"k")
    results = [apply(machine, entry_of(1, log_records.PUT, request), request) for machine in (one, two)]
    assert [pb.PutResponse.FromString(result).header.member_id for result in results if isinstance(result, bytes)] == [
        1,
        2,
    ]
    assert list(one.snapshot()) == list(two.snapshot())


def test_cluster_settings_change_by_compare_and_swap_and_survive_a_snapshot() -> None:
    machine = new_machine()

    def change(changes: dict[str, str | None], expected: dict[str, str | None]) -> object:
        data = log_records.SETTINGS + log_records.encode_settings(changes, expected)
        return machine.apply(Entry(1, 1, EntryType.NORMAL, data), None)

    assert change({"a": "1", "b": "2"}, {"a": None}) == b""
    assert isinstance(change({"c": "3"}, {"a": None}), KvError)
    assert change({"b": None}, {"a": "1"}) == b""
    chunks = machine.snapshot()
    change({"later": "4"}, {})
    other = new_machine()
    other.restore(chunks, "here")
    assert other.membership.settings == {"a": "1"}
