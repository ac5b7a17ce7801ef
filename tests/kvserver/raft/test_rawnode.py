"""The surface of the core with one voter: what the node's engine relies on."""

from __future__ import annotations

import ast
import random
from pathlib import Path

import pytest

import kvserver.raft
from kvserver.raft import (
    ConfChange,
    ConfChangeSingle,
    ConfChangeType,
    Config,
    ConfState,
    Entry,
    HardState,
    InitialState,
    InvariantError,
    Message,
    MessageType,
    NotLeaderError,
    RawNode,
    Ready,
    Role,
    Snapshot,
    UncommittedLimitError,
)
from tests.kvserver.raft.invariants import Invariants
from tests.kvserver.raft.single_node import follow, settle

ONE = InitialState(snapshot=Snapshot(0, 0, ConfState(voters=(1,))))


def make(initial: InitialState = ONE, **settings: int) -> RawNode:
    return RawNode(Config(id=1, rng=random.Random(1), **settings), initial)


def turn(node: RawNode) -> Ready:
    """Take a turn; there has to be something to do."""
    ready = node.ready()
    assert ready is not None
    return follow(node, ready)


def leader(initial: InitialState = ONE, **settings: int) -> RawNode:
    node = make(initial, **settings)
    node.campaign()
    settle(node)
    assert node.is_leader
    return node


def test_raft_proposals_get_consecutive_log_indexes_and_commit_in_order() -> None:
    node = leader()
    assert node.propose(b"a") == 2
    assert node.propose_batch([b"b", b"c"]) == 3
    assert node.propose(b"d") == 5
    assert [(entry.index, entry.data) for entry in settle(node)] == [(2, b"a"), (3, b"b"), (4, b"c"), (5, b"d")]
    with pytest.raises(ValueError, match="empty"):
        node.propose_batch([])


def test_raft_leader_commits_no_entry_before_it_is_durable() -> None:
    """Thesis 10.2.1: a leader may write while it replicates, but counts itself only afterwards."""
    node = leader()
    node.propose(b"a")
    first = turn(node)
    assert [entry.data for entry in first.entries] == [b"a"]
    node.propose(b"b")
    assert node.ready() is None, "the first is being written"
    node.persisted(first)
    second = turn(node)
    assert [entry.data for entry in second.committed_entries] == [b"a"]
    assert [entry.data for entry in second.entries] == [b"b"]


def test_raft_node_rejects_a_persistence_acknowledgement_for_an_unknown_or_finished_batch() -> None:
    node = leader()
    node.propose(b"a")
    ready = turn(node)
    with pytest.raises(InvariantError):
        node.persisted(Ready())
    node.persisted(ready)
    with pytest.raises(InvariantError):
        node.persisted(ready)


def test_restarted_raft_node_resumes_from_its_hard_state_snapshot_and_log() -> None:
    initial = InitialState(
        HardState(4, 1, 7),
        Snapshot(5, 3, ConfState(voters=(1,))),
        [Entry(3, 6, 0, b"six"), Entry(4, 7, 0, b"seven"), Entry(4, 8, 0, b"eight")],
    )
    node = make(initial)
    assert (node.term, node.commit_index, node.applied_index, node.first_index(), node.last_index()) == (4, 7, 5, 6, 8)
    assert [entry.data for entry in settle(node)] == [b"six", b"seven"]
    node.campaign()
    # Entry 8 is from an earlier term, so it commits only with the first entry of the new term (Raft paper, 5.4.2).
    assert [(entry.index, entry.term) for entry in settle(node)] == [(8, 4), (9, 5)]
    assert node.propose(b"x") == 10


def test_rawnode_rejects_an_inconsistent_persisted_state() -> None:
    with pytest.raises(InvariantError, match="commit index"):
        make(InitialState(HardState(1, 0, 5), Snapshot(3, 1, ConfState(voters=(1,)))))
    with pytest.raises(InvariantError, match="term"):
        make(InitialState(HardState(1, 0, 0), ONE.snapshot, [Entry(2, 1, 0, b"")]))


def test_raft_bootstrap_appends_the_initial_members_to_the_log_as_conf_changes() -> None:
    node = make(InitialState())
    node.bootstrap([(1, b"one")])
    node.campaign()
    applied = settle(node)
    change = ConfChange.decode(applied[0].data)
    assert change == ConfChange((ConfChangeSingle(ConfChangeType.ADD_NODE, 1),), context=b"one")
    assert node.conf_state == ConfState(voters=(1,))
    assert node.is_leader
    with pytest.raises(InvariantError):
        node.bootstrap([(1, b"")])


def test_sole_raft_voter_serves_reads_only_after_committing_an_entry_in_its_term() -> None:
    """Thesis 6.4: before that the leader's commit index may be behind."""
    node = make()
    node.campaign()
    node.persisted(turn(node))
    assert node.is_leader
    assert not node.reads_are_local()
    assert node.read_index(b"early")
    ready = turn(node)
    assert not ready.read_states
    node.persisted(ready)
    assert node.reads_are_local()
    assert [(state.index, state.context) for state in turn(node).read_states] == [(1, b"early")]
    settle(node)
    node.read_index(b"r")
    assert [(state.index, state.context) for state in turn(node).read_states] == [(1, b"r")]


def test_raft_node_delivers_committed_entries_in_batches_bounded_by_count_and_bytes() -> None:
    node = leader(committed_entries_max=3, committed_bytes_max=100)
    node.propose_batch([b"." * 10] * 5 + [b"." * 90, b"." * 90, b"." * 500])
    node.persisted(turn(node))
    batches = []
    while (ready := node.ready()) is not None:
        follow(node, ready)
        if ready.committed_entries:
            batches.append([len(entry.data) for entry in ready.committed_entries])
    assert batches == [[10, 10, 10], [10, 10], [90], [90], [500]]


def test_raft_leader_rejects_proposals_above_the_uncommitted_byte_limit_until_entries_commit() -> None:
    node = leader(uncommitted_bytes_max=100)
    node.propose(b"." * 60)
    node.propose(b"." * 40)
    for data in (b".", b"." * 1000):
        with pytest.raises(UncommittedLimitError):
            node.propose(data)
    with pytest.raises(UncommittedLimitError):
        node.propose_batch([b".", b"."])
    settle(node)
    # When nothing else is uncommitted, a proposal is accepted whatever its size.
    assert node.propose(b"." * 1000) == 4
    with pytest.raises(UncommittedLimitError):
        node.propose(b".")
    settle(node)
    assert node.propose(b".") == 5


def test_follower_rejects_a_proposal_with_an_error_that_names_the_leader() -> None:
    node = make(InitialState(snapshot=Snapshot(0, 0, ConfState(voters=(1, 2)))))
    with pytest.raises(NotLeaderError) as caught:
        node.propose(b"x")
    assert caught.value.leader_id == 0
    assert not node.can_read_index()
    assert not node.read_index(b"r")
    node.step(Message(MessageType.HEARTBEAT, 1, 2, 1))
    with pytest.raises(NotLeaderError) as caught:
        node.propose_batch([b"x", b"y"])
    assert caught.value.leader_id == 2
    assert node.can_read_index()


def test_rawnode_compact_beyond_the_applied_index_raises() -> None:
    node = leader()
    node.propose_batch([b"."] * 10)
    settle(node)
    node.compact(8)
    assert node.first_index() == 9
    node.compact(3)
    with pytest.raises(InvariantError):
        node.compact(12)


def test_conf_change_commit_is_persisted_before_it_is_applied() -> None:
    node = leader()
    node.propose_conf_change(ConfChange((ConfChangeSingle(ConfChangeType.ADD_LEARNER_NODE, 2),)))
    node.persisted(turn(node))
    ready = turn(node)
    assert ready.hard_state is not None
    assert ready.hard_state.commit == 2
    assert not ready.committed_entries
    node.persisted(ready)
    assert [entry.index for entry in turn(node).committed_entries] == [2]
    assert node.conf_state == ConfState(voters=(1,), learners=(2,))


def test_raft_node_defers_persisting_a_commit_index_change_until_the_next_tick() -> None:
    node = leader()
    node.propose(b"a")
    settle(node)
    node.tick()
    ready = turn(node)
    assert ready.hard_state == HardState(node.term, 1, 2)
    node.persisted(ready)
    node.tick()
    assert node.ready() is None


def test_rawnode_ignores_invalid_messages() -> None:
    node = leader()
    before = node.status()
    node.step(Message(MessageType.APPEND, 7, 2, 99))
    node.step(Message(MessageType.VOTE, 1, 2))
    node.step(Message(MessageType.APPEND_RESPONSE, 1, 2, node.term, index=99))
    node.step(Message(MessageType.HEARTBEAT_RESPONSE, 1, 2, node.term, context=b"x"))
    node.step(Message(MessageType.READ_INDEX_RESPONSE, 1, 2, node.term - 1, index=5))
    node.transfer_leader(9)
    node.report_unreachable(9)
    node.report_snapshot(9, ok=True)
    assert node.status() == before
    assert node.ready() is None


def test_append_from_a_second_leader_of_the_same_term_raises_invariant_error() -> None:
    node = leader()
    with pytest.raises(InvariantError, match="both leaders"):
        node.step(Message(MessageType.APPEND, 1, 2, node.term))


def test_rawnode_status_reports_role_leader_and_progress() -> None:
    node = leader()
    status = node.status()
    assert (status.role, status.leader_id, status.progress[1].match) == (Role.LEADER, 1, 1)


@pytest.mark.parametrize(
    "settings",
    [{"id": 0}, {"heartbeat_ticks": 0}, {"election_ticks": 1}, {"message_bytes_max": 0}, {"inflight_messages_max": 0}],
)
def test_raft_config_rejects_invalid_settings(settings: dict[str, int]) -> None:
    with pytest.raises(ValueError, match="must"):
        Config(**{"id": 1, "rng": random.Random(1), **settings})  # type: ignore[arg-type]


def test_raft_package_defines_every_name_that_it_exports() -> None:
    for name in kvserver.raft.__all__:
        assert hasattr(kvserver.raft, name)


def test_raft_package_has_no_io_imports_and_no_asserts() -> None:
    allowed = {
        "__future__",
        "bisect",
        "collections",
        "dataclasses",
        "enum",
        "itertools",
        "struct",
        "typing",
        "kvserver",
    }
    for path in Path(kvserver.raft.__file__).parent.glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            names = []
            if isinstance(node, ast.Import):
                names = [alias.name for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                names = [node.module or ""]
            for name in names:
                assert name.split(".")[0] in allowed, f"{path.name} imports {name}"
            assert not isinstance(node, ast.Assert), f"{path.name} has an assert, which python -O drops"


@pytest.mark.parametrize(("ticks", "role"), [(1, Role.CANDIDATE), (10, Role.FOLLOWER)])
def test_leadership_transfer_target_campaigns_once_its_conf_change_is_applied_unless_timed_out(ticks, role) -> None:
    node = make(InitialState(snapshot=Snapshot(0, 0, ConfState(voters=(1, 2, 3)))), election_ticks=10)
    change = ConfChange(changes=(ConfChangeSingle(ConfChangeType.ADD_LEARNER_NODE, 4),))
    entry = Entry(1, 1, kvserver.raft.EntryType.CONF_CHANGE, change.encode())
    node.step(Message(MessageType.APPEND, 1, 2, 1, entries=[entry], commit=1))
    node.step(Message(MessageType.TIMEOUT_NOW, 1, 2, 1))
    for _ in range(ticks):
        node.tick()
        node.step(Message(MessageType.HEARTBEAT, 1, 2, 1, commit=1))
    assert node.role is Role.FOLLOWER
    settle(node)
    assert node.role is role


def test_invariant_checker_tracks_entries_committed_and_compacted_in_one_step() -> None:
    invariants = Invariants("here", lambda node, index, term: ([node.conf_state], {1: True}))
    invariants.started(1, 0)
    node = leader()
    invariants.check(node)
    last = [node.propose(b"x") for _ in range(3)][-1]
    settle(node)
    node.compact(last)
    invariants.check(node)
    assert invariants.committed == dict.fromkeys(range(1, last + 1), (1, 1))


@pytest.mark.parametrize("may_overtake", [False, True])
def test_only_a_heartbeat_that_stays_behind_the_appends_triggers_a_retransmission(may_overtake: bool) -> None:
    node = make(InitialState(snapshot=Snapshot(0, 0, ConfState(voters=(1,), learners=(2,)))))
    node.campaign()
    # This sends the first append to the learner, which does not respond to it.
    settle(node)
    node.step(Message(MessageType.HEARTBEAT_RESPONSE, 1, 2, node.term, force=may_overtake))
    ready = node.ready()
    sent = [message.type for message in ready.messages] if ready else []
    assert sent == ([] if may_overtake else [MessageType.APPEND])
