"""Cluster membership: list, add, remove, update and promote members."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import timedelta

from kvserver.proto import rpc_pb2
from recipes.client.transport.rpc import Rpc


@dataclass(frozen=True, slots=True)
class Member:
    """One member of the cluster.

    Attributes:
        id: The member ID; tools display it in hexadecimal.
        name: The member's name; empty until it has started for the first time.
        peer_urls: The URLs for peer traffic.
        client_urls: The URLs for client traffic.
        is_learner: Whether the member replicates the log without voting.
    """

    id: int
    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    is_learner: bool


class Cluster:
    """The cluster membership API, available as ``client.cluster``.

    Make one change at a time, and add a new member before starting it. Adding it as a learner keeps it from slowing
    down the cluster until it has caught up and is promoted.
    """

    def __init__(self, rpc: Rpc) -> None:
        self._rpc = rpc.cluster

    async def members(self, *, timeout: float | timedelta | None = None) -> tuple[Member, ...]:
        """Return the members."""
        response = await self._rpc.member_list(rpc_pb2.MemberListRequest(linearizable=True), timeout=timeout)
        return _members(response.members)

    async def add_member(
        self, peer_urls: str | Sequence[str], *, learner: bool = False, timeout: float | timedelta | None = None
    ) -> Member:
        """Add a member. Start it afterwards with ``--initial-cluster-state existing``.

        Args:
            peer_urls: The new member's peer URLs.
            learner: Add it as a non-voting learner; see :meth:`promote_member`.
            timeout: Deadline in seconds.

        Returns:
            The new member, with its assigned ID.
        """
        request = rpc_pb2.MemberAddRequest(peerURLs=_urls(peer_urls), isLearner=learner)
        response = await self._rpc.member_add(request, timeout=timeout)
        return _member(response.member)

    async def remove_member(
        self, member: int | Member, *, timeout: float | timedelta | None = None
    ) -> tuple[Member, ...]:
        """Remove a member permanently and return the remaining members."""
        response = await self._rpc.member_remove(rpc_pb2.MemberRemoveRequest(ID=_id(member)), timeout=timeout)
        return _members(response.members)

    async def update_member(
        self, member: int | Member, peer_urls: str | Sequence[str], *, timeout: float | timedelta | None = None
    ) -> tuple[Member, ...]:
        """Update a member's peer URLs and return all members."""
        request = rpc_pb2.MemberUpdateRequest(ID=_id(member), peerURLs=_urls(peer_urls))
        return _members((await self._rpc.member_update(request, timeout=timeout)).members)

    async def promote_member(
        self, member: int | Member, *, timeout: float | timedelta | None = None
    ) -> tuple[Member, ...]:
        """Promote a learner that has caught up to a voting member, and return all members."""
        response = await self._rpc.member_promote(rpc_pb2.MemberPromoteRequest(ID=_id(member)), timeout=timeout)
        return _members(response.members)


async def read_local_members(rpc: Rpc, *, timeout: float) -> tuple[Member, ...]:
    """Return the members as one server knows them. Unlike :meth:`Cluster.members`, this needs no leader."""
    response = await rpc.cluster.member_list(rpc_pb2.MemberListRequest(), timeout=timeout)
    return _members(response.members)


def _id(member: int | Member) -> int:
    return member.id if isinstance(member, Member) else member


def _urls(urls: str | Sequence[str]) -> Sequence[str]:
    return urls.split(",") if isinstance(urls, str) else urls


def _member(raw: rpc_pb2.Member) -> Member:
    return Member(raw.ID, raw.name, tuple(raw.peerURLs), tuple(raw.clientURLs), raw.isLearner)


def _members(raws: Iterable[rpc_pb2.Member]) -> tuple[Member, ...]:
    return tuple(_member(raw) for raw in raws)
