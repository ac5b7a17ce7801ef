"""Cluster membership: the members, their URLs, and how their ids are derived.

This is replicated state, changed only by applying entries, so it is the same on every member.
Ids are computed as in etcd, so that the same flags give the same ids: the first eight bytes of the SHA-1 of the sorted
peer URLs and the cluster token for a member, and of the sorted member ids for the cluster.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from kvserver import errors
from kvserver.limits import LEARNERS_MAX
from kvserver.node.core.cluster_version import is_too_old
from kvserver.proto.rpc_pb2 import Member as MemberMessage
from kvserver.raft import ConfChange, ConfChangeSingle, ConfChangeType
from kvserver.version import OLDEST_CLUSTER_VERSION

MANY_LEARNERS_VERSION = "3.7.0"
"""The first cluster version in which only the leader's ``--max-learners`` limits the number of learners."""


def member_id_of(peer_urls: Iterable[str], token: str) -> int:
    """Compute a bootstrapping member's id from its peer URLs and the cluster token."""
    text = "".join(sorted(peer_urls)) + token
    return int.from_bytes(hashlib.sha1(text.encode(), usedforsecurity=False).digest()[:8], "big")


def cluster_id_of(member_ids: Iterable[int], content: bytes = b"") -> int:
    """Compute the cluster id from the ids of the initial members.

    Args:
        member_ids: the initial member ids.
        content: identifies the cluster's initial data; empty if there is none. Members that start from different data,
            or kept running on older data, then get a different cluster id.
    """
    data = b"".join(member_id.to_bytes(8, "big") for member_id in sorted(member_ids)) + content
    return int.from_bytes(hashlib.sha1(data, usedforsecurity=False).digest()[:8], "big")


@dataclass(frozen=True, slots=True)
class Member:
    """One member; ``name`` and ``client_urls`` are empty until it has started and published itself."""

    member_id: int
    peer_urls: tuple[str, ...]
    name: str = ""
    client_urls: tuple[str, ...] = ()
    is_learner: bool = False

    def message(self) -> MemberMessage:
        """Return the member as a protobuf message."""
        return MemberMessage(
            ID=self.member_id,
            name=self.name,
            peerURLs=self.peer_urls,
            clientURLs=self.client_urls,
            isLearner=self.is_learner,
        )

    @classmethod
    def from_message(cls, message: MemberMessage) -> Member:
        """Build a member from a protobuf message."""
        return cls(message.ID, tuple(message.peerURLs), message.name, tuple(message.clientURLs), message.isLearner)


class Membership:
    """The members by id, the removed ids, the cluster version and the cluster settings.

    Attributes:
        settings: the data that ``kvserver.cluster`` keeps outside the key space. Empty until the cluster has a join
            token, which requires all members to support settings.
    """

    def __init__(
        self,
        members: Iterable[Member] = (),
        removed: Iterable[int] = (),
        cluster_version: str = "",
        settings: Mapping[str, str] | None = None,
    ) -> None:
        self.settings = dict(settings or {})
        self._members = {member.member_id: member for member in members}
        self._removed = set(removed)
        self.cluster_version = cluster_version

    def members(self) -> list[Member]:
        """Return all members in order of their ids."""
        return [self._members[member_id] for member_id in sorted(self._members)]

    def removed(self) -> list[int]:
        """Return the sorted ids of the removed members. These ids are never reused."""
        return sorted(self._removed)

    def get(self, member_id: int) -> Member | None:
        """Return the member of that id, or None."""
        return self._members.get(member_id)

    def is_removed(self, member_id: int) -> bool:
        """Return whether a member of that id was removed."""
        return member_id in self._removed

    def change(self, change: ConfChange) -> None:
        """Apply a membership change.

        Args:
            change: a single-member change. Its context is the member as an etcdserverpb.Member; adding a voter without
                a context promotes a learner.

        Raises:
            KvError: the change is invalid; the membership is unchanged.
        """
        (single,) = change.changes
        member_id = single.node_id
        self.check(change)
        if single.type is ConfChangeType.REMOVE_NODE:
            del self._members[member_id]
            self._removed.add(member_id)
            return
        if not change.context:
            self._members[member_id] = replace(self._members[member_id], is_learner=False)
            return
        member = Member.from_message(MemberMessage.FromString(change.context))
        if single.type is ConfChangeType.UPDATE_NODE:
            member = replace(self._members[member_id], peer_urls=member.peer_urls)
        self._members[member_id] = member

    def check(self, change: ConfChange, learners_max: int | None = None) -> None:
        """Reject a change that is invalid for the current membership.

        The leader checks before proposing, and every member checks again on apply, because the membership may have
        changed in between.

        Args:
            change: a single-member change.
            learners_max: the leader's limit; None on apply, which must not depend on local flags.

        Raises:
            MemberNotFoundError: the member does not exist or was removed.
            MemberExistsError, PeerUrlExistsError: the member or one of its peer URLs already exists.
            TooManyLearnersError: a learner must be promoted or removed first.
            MemberNotLearnerError: the member to promote is already a voter.
        """
        (single,) = change.changes
        member_id = single.node_id
        known = self._members.get(member_id)
        if member_id in self._removed:
            raise errors.MemberNotFoundError
        if single.type in (ConfChangeType.REMOVE_NODE, ConfChangeType.UPDATE_NODE) or not change.context:
            if known is None:
                raise errors.MemberNotFoundError
        elif known is not None:
            raise errors.MemberExistsError
        if single.type is ConfChangeType.REMOVE_NODE:
            return
        if not change.context:
            if known is not None and not known.is_learner:
                raise errors.MemberNotLearnerError
            return
        others = [member for member in self._members.values() if member is not known]
        urls = {url for member in others for url in member.peer_urls}
        newcomer = MemberMessage.FromString(change.context)
        if newcomer.isLearner and newcomer.name:
            # Skip the checks for a new learner that already has a name. The name shows that the autopilot has validated
            # the change. Such a change adds a spare in place of a voter, or moves a member (see `move`), and may reuse
            # a peer URL.
            return
        if not urls.isdisjoint(newcomer.peerURLs):
            raise errors.PeerUrlExistsError
        if single.type is ConfChangeType.ADD_LEARNER_NODE:
            learners = sum(member.is_learner for member in others)
            if is_too_old(self.cluster_version or OLDEST_CLUSTER_VERSION, MANY_LEARNERS_VERSION):
                # Older cluster versions rejected a second learner only when they applied its entry, so the log may hold
                # such an entry. Keep the old limit for those versions, so that the entry is still rejected.
                learners_max = LEARNERS_MAX
            if learners_max is not None and learners >= learners_max:
                raise errors.TooManyLearnersError

    def publish(self, member_id: int, name: str, client_urls: Iterable[str]) -> None:
        """Record a started member's name and client URLs. An unknown id belongs to a removed member and is ignored."""
        member = self._members.get(member_id)
        if member is not None:
            self._members[member_id] = replace(member, name=name, client_urls=tuple(client_urls))


def addition(member: Member) -> ConfChange:
    """Return the change that adds a voter or a learner."""
    kind = ConfChangeType.ADD_LEARNER_NODE if member.is_learner else ConfChangeType.ADD_NODE
    return ConfChange((ConfChangeSingle(kind, member.member_id),), context=member.message().SerializeToString())


def removal(member_id: int) -> ConfChange:
    """Return the change that removes a member."""
    return ConfChange((ConfChangeSingle(ConfChangeType.REMOVE_NODE, member_id),))


def promotion(member_id: int) -> ConfChange:
    """Return the change that promotes a learner."""
    return ConfChange((ConfChangeSingle(ConfChangeType.ADD_NODE, member_id),))


def update(member_id: int, peer_urls: Iterable[str]) -> ConfChange:
    """Return the change that updates a member's peer URLs."""
    return _update(MemberMessage(ID=member_id, peerURLs=peer_urls))


def move(member_id: int, name: str, peer_urls: Iterable[str]) -> ConfChange:
    """Return an :func:`update` to URLs that may still be listed for another member, as when two swap addresses.

    It is marked like a spare's admission, which every release with join tokens exempts from the check for duplicate
    URLs. An update applies only the URLs, so the member keeps its name and role.
    """
    return _update(MemberMessage(ID=member_id, peerURLs=peer_urls, name=name, isLearner=True))


def _update(message: MemberMessage) -> ConfChange:
    return ConfChange((ConfChangeSingle(ConfChangeType.UPDATE_NODE, message.ID),), context=message.SerializeToString())
