"""Membership changes: their types, their encoding and the resulting configurations.

A configuration is a :class:`~kvserver.raft.messages.ConfState`. The pure function :func:`apply_change` computes the
next one. The leader calls it to validate a change before proposing it, and every member calls it when applying the
entry. A change of at most one voter takes effect directly (thesis 4.1-4.2). Larger changes use a joint configuration
(thesis 4.3), which requires both the old and the new majority and is left by a second change.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

from kvserver.raft.errors import ConfChangeError
from kvserver.raft.messages import ConfState

_HEADER = struct.Struct("<BBH")  # format, transition, number of changes
_SINGLE = struct.Struct("<BQ")  # type, node id
_FORMAT = 1


class ConfChangeType(IntEnum):
    """The type of change to one member. The values are persisted: never renumber them."""

    ADD_NODE = 0
    REMOVE_NODE = 1
    UPDATE_NODE = 2
    ADD_LEARNER_NODE = 3


class ConfChangeTransition(IntEnum):
    """How to transition to the new configuration. The values are persisted: never renumber them."""

    AUTO = 0
    """Change directly if at most one voter changes. Otherwise behave like JOINT_IMPLICIT."""
    JOINT_IMPLICIT = 1
    """Use a joint configuration and leave it automatically."""
    JOINT_EXPLICIT = 2
    """Use a joint configuration, which the application leaves by proposing an empty change."""


class ConfChangeSingle(NamedTuple):
    """A change to one member."""

    type: ConfChangeType
    node_id: int


@dataclass(frozen=True, slots=True)
class ConfChange:
    """A membership change (v2) for any number of members. An empty change leaves a joint configuration.

    Attributes:
        changes: The individual changes, applied in order.
        transition: Whether and how to use a joint configuration.
        context: Opaque application data.
    """

    changes: tuple[ConfChangeSingle, ...] = ()
    transition: ConfChangeTransition = ConfChangeTransition.AUTO
    context: bytes = b""

    @property
    def leaves_joint(self) -> bool:
        """Whether this is the change that leaves a joint configuration."""
        return not self.changes and self.transition is ConfChangeTransition.AUTO

    def encode(self) -> bytes:
        """Encode the change as log entry data."""
        parts = [_HEADER.pack(_FORMAT, self.transition, len(self.changes))]
        parts.extend(_SINGLE.pack(change.type, change.node_id) for change in self.changes)
        parts.append(self.context)
        return b"".join(parts)

    @classmethod
    def decode(cls, data: bytes) -> ConfChange:
        """Decode a change from log entry data.

        Raises:
            ConfChangeError: The data is malformed or has an unsupported format.
        """
        try:
            version, transition, count = _HEADER.unpack_from(data)
            if version != _FORMAT:
                raise ConfChangeError(
                    f"unsupported membership change format {version}, this version reads format {_FORMAT}"
                )
            position = _HEADER.size
            changes = []
            for _ in range(count):
                kind, node_id = _SINGLE.unpack_from(data, position)
                changes.append(ConfChangeSingle(ConfChangeType(kind), node_id))
                position += _SINGLE.size
            return cls(tuple(changes), ConfChangeTransition(transition), data[position:])
        except (struct.error, ValueError) as error:
            raise ConfChangeError(f"cannot decode a membership change of {len(data)} bytes: {error}") from error


def apply_change(state: ConfState, change: ConfChange) -> ConfState:
    """Return the configuration that results from applying ``change`` to ``state``.

    Raises:
        ConfChangeError: The change would remove all voters, modify a joint configuration, or leave a configuration that
            is not joint.
    """
    if change.leaves_joint:
        return _leave_joint(state)
    if state.voters_outgoing:
        raise ConfChangeError("the configuration is joint; leave it before making another change")
    joint = change.transition is not ConfChangeTransition.AUTO or len(change.changes) > 1
    if joint:
        if not state.voters:
            raise ConfChangeError("a configuration without voters cannot become joint")
        auto_leave = change.transition is not ConfChangeTransition.JOINT_EXPLICIT
        state = ConfState(state.voters, state.learners, state.voters, (), auto_leave)
    following = _apply_singles(state, change.changes)
    if not following.voters:
        raise ConfChangeError("the change would remove all voters")
    if not joint and len(set(following.voters) ^ set(state.voters)) > 1:
        raise ConfChangeError("more than one voter changes without a joint configuration")
    return following


def _leave_joint(state: ConfState) -> ConfState:
    if not state.voters_outgoing:
        raise ConfChangeError("the configuration is not joint; there is nothing to leave")
    learners = tuple(sorted({*state.learners, *state.learners_next}))
    return ConfState(state.voters, learners)


def _apply_singles(state: ConfState, changes: tuple[ConfChangeSingle, ...]) -> ConfState:
    voters, learners, learners_next = set(state.voters), set(state.learners), set(state.learners_next)
    outgoing = state.voters_outgoing
    for change in changes:
        node = change.node_id
        if not node:
            # A node ID of 0 marks a change that was cancelled after it was proposed.
            continue
        if change.type is ConfChangeType.UPDATE_NODE:
            continue
        voters.discard(node)
        learners.discard(node)
        learners_next.discard(node)
        if change.type is ConfChangeType.ADD_NODE:
            voters.add(node)
        elif change.type is ConfChangeType.ADD_LEARNER_NODE:
            # An outgoing voter still counts in the old majority, so it becomes a learner on leaving the joint state.
            (learners_next if node in outgoing else learners).add(node)
    return ConfState(
        tuple(sorted(voters)), tuple(sorted(learners)), outgoing, tuple(sorted(learners_next)), state.auto_leave
    )


def check_conf_state(state: ConfState) -> None:
    """Reject a configuration that no sequence of changes can produce, such as one from a corrupt snapshot.

    Raises:
        ConfChangeError: The configuration is inconsistent.
    """
    groups = (state.voters, state.learners, state.voters_outgoing, state.learners_next)
    if any(tuple(sorted(set(group))) != group for group in groups):
        raise ConfChangeError("the ids of a configuration must be sorted and unique")
    if any(0 in group for group in groups):
        raise ConfChangeError("0 is not a valid member id")
    voters, outgoing = set(state.voters), set(state.voters_outgoing)
    if set(state.learners) & (voters | outgoing):
        raise ConfChangeError("a member is both a learner and a voter")
    if not set(state.learners_next) <= outgoing - voters:
        raise ConfChangeError("a member in learners_next must be an outgoing voter and not an incoming voter")
    if not outgoing and state.auto_leave:
        raise ConfChangeError("auto_leave is set, but the configuration is not joint")
