"""What an operator does to a running cluster: compact, save snapshots, move leadership, replace members."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from kvserver import errors
from kvserver.errors import KvError
from kvserver.node.core.membership import Member
from kvserver.node.start.bootstrap import ClusterView
from kvserver.proto import rpc_pb2
from tests.campaigns.sim.clients import Lines

if TYPE_CHECKING:
    from tests.campaigns.sim.cluster import Cluster
    from tests.campaigns.sim.host import Host


class Operator:
    """One who runs the cluster."""

    def __init__(self, cluster: Cluster, lines: Lines) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._lines = lines
        self.is_busy = False
        """Whether members are being changed."""

    def compact(self) -> None:
        """Forget a part of the history."""
        revision = self._cluster.revision
        at = self._world.rng.randint(max(1, revision - 60), revision)
        self._call("compact", rpc_pb2.CompactionRequest(revision=at, physical=self._world.chance(0.3)))

    def snapshot(self) -> None:
        """Save a snapshot on some member."""
        self._call("defragment", rpc_pb2.DefragmentRequest())

    def transfer(self) -> None:
        """Move leadership: to a member that may be slow, cut off or dead."""
        leader = next((host for host in self._cluster.hosts if host.leads), None)
        target = self._lines.any_host()
        if leader is not None:
            self._call("move_leader", rpc_pb2.MoveLeaderRequest(targetID=target.member_id), leader)

    def _call(
        self, name: str, message: Any, host: Host | None = None, then: Callable[[Any], None] = lambda result: None
    ) -> None:
        def outcome(result: Any) -> None:
            self._world.note(name, type(result).__name__)
            then(result)

        self._lines.call(host or self._lines.any_host(), name, message, outcome)

    # -- changing the members -------------------------------------------------------------------------------------

    def replace(self) -> None:
        """Remove a member and put a new one in its place, first as a learner perhaps."""
        if not self.is_busy and len(self._cluster.hosts) >= 3:
            self._remove("replace", self._add)

    def resize(self) -> None:
        """Take a member away, down to a single one, or add one, up to three."""
        size = len(self._cluster.hosts)
        if self.is_busy:
            return
        if size == 1 or (size == 2 and self._world.chance(0.5)):
            self.is_busy = True
            self._world.note("grow", size)
            self._add()
        else:
            self._remove("shrink", partial(self._done, None))

    def resize_by_two(self) -> None:
        """Remove two members in quick succession, or add two learners and then promote both concurrently."""
        if self.is_busy:
            return
        size = len(self._cluster.hosts)
        if size > 3:
            remove_second = partial(self._remove, "shrink", partial(self._done, None))
            self._remove("shrink by two", remove_second)
            return
        self.is_busy = True
        self._world.note("grow by two", size)

        def add_second(first: Member) -> None:
            self._start_member(is_learner=True, then=partial(self._promote, first))

        self._start_member(is_learner=True, then=add_second)

    def _remove(self, why: str, then: Callable[[], None]) -> None:
        self.is_busy = True
        victim = self._lines.any_host()
        self._world.note(why, victim.name, len(self._cluster.hosts))
        request = rpc_pb2.MemberRemoveRequest(ID=victim.member_id)

        def removed(result: Any) -> None:
            if any(host.has_removed(victim.member_id) for host in self._cluster.hosts if host is not victim):
                self._cluster.retire(victim)
                then()
            else:
                # Keep the removed member running, because the others may need it to learn that its removal is
                # committed.
                self._world.after(0.1, partial(removed, result))

        self._insist("member_remove", request, errors.MemberNotFoundError, removed, victim)

    def _insist(
        self, name: str, request: Any, fulfilled: type[KvError], then: Callable[[Any], None], but: Host | None = None
    ) -> None:
        """Ask until it is done; ``fulfilled`` is the error that says so, when an earlier answer was lost.

        Any member is asked ``but`` the one that it is about: removed already, it would never know.
        """

        def outcome(result: Any) -> None:
            self._world.note(name, type(result).__name__)
            if isinstance(result, KvError) and not isinstance(result, fulfilled):
                self._world.after(0.4, ask)
            else:
                then(result)

        def ask() -> None:
            host = self._lines.any_host()
            if host is but:
                host = next(other for other in self._cluster.hosts if other is not but)
            self._lines.call(host, name, request, outcome)

        ask()

    def _add(self) -> None:
        is_learner = self._world.chance(0.5)
        self._start_member(is_learner=is_learner, then=self._promote if is_learner else self._done)

    def _start_member(self, *, is_learner: bool, then: Callable[[Member], None]) -> None:
        url = f"http://{self._cluster.next_name()}:2380"
        request = rpc_pb2.MemberAddRequest(peerURLs=[url], isLearner=is_learner)

        def ask() -> None:
            self._call("member_add", request, then=look)

        def look(result: Any) -> None:
            # Ignore the result, and read the member list with a serializable request. A cluster that has just grown to
            # two members has no quorum until the second one runs.
            self._call("member_list", rpc_pb2.MemberListRequest(linearizable=False), then=found)

        def found(answer: Any) -> None:
            members = () if isinstance(answer, KvError) else tuple(map(Member.from_message, answer.members))
            new = next((member for member in members if url in member.peer_urls), None)
            if new is None:
                self._world.after(0.4, ask)
            else:
                self._cluster.join(new, ClusterView(answer.header.cluster_id, members))
                then(new)

        ask()

    def _promote(self, *learners: Member) -> None:
        waiting = list(learners)

        def promoted(learner: Member, result: object) -> None:
            waiting.remove(learner)
            if not waiting:
                self._done(result)

        for learner in learners:
            request = rpc_pb2.MemberPromoteRequest(ID=learner.member_id)
            self._insist("member_promote", request, errors.MemberNotLearnerError, partial(promoted, learner))

    def _done(self, result: object) -> None:
        self.is_busy = False
