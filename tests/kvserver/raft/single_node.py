"""Drives one Raft node by hand, while the test plays the other members."""

from __future__ import annotations

from kvserver.raft import (
    ConfChange,
    ConfChangeSingle,
    ConfChangeType,
    Config,
    ConfState,
    Entry,
    EntryType,
    HardState,
    InitialState,
    Message,
    MessageType,
    RawNode,
    Ready,
    Snapshot,
)
from tests.kvserver.raft.script import FixedRng

ELECTION_TICKS = 10
VOTERS = ConfState(voters=(1, 2, 3))


def follow(node: RawNode, ready: Ready) -> Ready:
    """Apply what a ready says is committed."""
    for entry in ready.committed_entries:
        if entry.type:
            node.apply_conf_change(ConfChange.decode(entry.data))
    if ready.committed_entries:
        node.applied_to(ready.committed_entries[-1].index)
    return ready


def settle(node: RawNode) -> list[Entry]:
    """Run turns until nothing is left to do; answer what was applied."""
    applied = []
    for _ in range(100):
        ready = node.ready()
        if ready is None:
            return applied
        follow(node, ready)
        applied.extend(ready.committed_entries)
        if ready.needs_persist:
            node.persisted(ready)
    raise AssertionError("there is always something to do")


def change(kind: ConfChangeType, member_id: int) -> ConfChange:
    return ConfChange((ConfChangeSingle(kind, member_id),))


def member(*entries: Entry, conf_state: ConfState = VOTERS, **settings: int) -> RawNode:
    """Return member 1 in term 1."""
    config = Config(1, FixedRng(1), election_ticks=ELECTION_TICKS, pre_vote=False, **settings)
    return RawNode(config, InitialState(HardState(1), Snapshot(0, 0, conf_state), list(entries)))


def sent(node: RawNode, kind: MessageType | None = None) -> list[Message]:
    """Do all pending work, and return the messages of one type."""
    messages = []
    while (ready := node.ready()) is not None:
        follow(node, ready)
        messages += [*ready.messages, *ready.messages_after_persist]
        if ready.needs_persist:
            node.persisted(ready)
    return [message for message in messages if message.type is kind]


def elect(node: RawNode) -> RawNode:
    node.campaign()
    sent(node)
    node.step(Message(MessageType.VOTE_RESPONSE, 1, 2, node.term))
    sent(node)
    assert node.is_leader
    return node


def acknowledge(leader: RawNode, from_id: int) -> None:
    leader.step(Message(MessageType.APPEND_RESPONSE, 1, from_id, leader.term, index=leader.last_index()))


def entry(term: int, index: int) -> Entry:
    return Entry(term, index, EntryType.NORMAL, b"")
