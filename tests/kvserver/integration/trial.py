"""A cluster under load, what can be done to it, and the judgement over all that happened.

    with Trial() as trial:
        trial.load()
        leader = trial.leader()
        ...                       # some fault
        trial.wait_for_writes(100)
        trial.judge()

The judgement (``tests.campaigns.faults.checker``): every acknowledged call agrees with the log and with real time,
every watcher got exactly the log, members hold the same history by their hashes, leases that were renewed are there.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from types import TracebackType
from typing import Self

import grpc

from kvserver.proto import rpc_pb2
from recipes.testing.network import Network
from tests.campaigns.faults.campaign import ALL
from tests.campaigns.faults.checker import Call, Event, Request, check, check_watch
from tests.campaigns.faults.client import Api, Watcher, perform, read_log, record
from tests.kvserver.integration.clients import Clients
from tests.support.channels import is_reached
from tests.support.clusters import ClusterProcesses, MemberProcess
from tests.support.processes import free_port

SECONDS_MAX = 90.0


@dataclass(frozen=True, slots=True)
class Verdict:
    """What was judged and found right."""

    acknowledged: int
    """Writes that were acknowledged since the clients began."""
    unknown: int
    """Writes whose outcome the client did not learn."""
    revision: int
    renewals: int
    calls: list[Call]

    def resumed_after(self, began: float) -> float:
        """Return how long after some time the first write that began later was acknowledged."""
        return min(call.ended for call in self.calls if call.began >= began and call.answer and call.request.writes) - (
            began
        )


def until(condition: Callable[[], object], what: str) -> None:
    """Wait until something holds.

    Raises:
        AssertionError: it did not come to that; says what.
    """
    deadline = time.monotonic() + SECONDS_MAX
    while not condition():
        assert time.monotonic() < deadline, f"{what}: not within {SECONDS_MAX:g} s"
        time.sleep(0.02)


class Trial:
    """Members as processes, clients on all of them.

    Args:
        size: how many members.
        args: further flags for each.
        network: put a breakable network between them.
        seed: of what the clients do.
    """

    def __init__(self, size: int = 3, *, args: tuple[str, ...] = (), network: bool = False, seed: int = 0) -> None:
        self.cluster = ClusterProcesses(size=size, args=args)
        self.network = Network() if network else None
        self.rng = Random(seed)
        self.calls: list[Call] = []
        self.log: list[Event] = []
        self.watchers: list[Watcher] = []
        self._clients: Clients | None = None
        self._joined: dict[str, int] = {}

    def __enter__(self) -> Self:
        if self.network is not None:
            self.network.__enter__()
            for member in self.members:
                behind = free_port()
                member.args = [*member.args, f"--listen-peer-urls=http://127.0.0.1:{behind}"]
                self.network.add(member.founding_id, int(member.peer_url.rpartition(":")[2]), behind)
        try:
            self.cluster.__enter__()
        except BaseException:
            self._close_network()
            raise
        endpoints = [member.endpoint for member in self.members]
        self.watchers = [Watcher(*endpoints[at:], *endpoints[:at]) for at in range(len(endpoints))]
        for watcher in self.watchers:
            watcher.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            if self._clients is not None:
                self._clients.stop()
        finally:
            for watcher in self.watchers:
                watcher.close()
            self.cluster.__exit__(kind, error, traceback)
            self._close_network()

    def _close_network(self) -> None:
        if self.network is not None:
            self.network.__exit__(None, None, None)

    # -- load -----------------------------------------------------------------------------------------------------

    @property
    def members(self) -> list[MemberProcess]:
        """All members, running or not."""
        return list(self.cluster.members.values())

    def load(self, *, writers: int = 6) -> None:
        """Let clients write, read and hold leases from now on."""
        self._clients = Clients([member.endpoint for member in self.members], writers=writers, rng=self.rng)
        self._clients.start()

    def wait_for_writes(self, count: int, since: float = 0.0) -> list[Call]:
        """Wait until so many writes that began since then were acknowledged; answers them."""
        clients = self._clients
        assert clients is not None
        until(
            lambda: clients.failure is not None or len(clients.acknowledged_since(since)) >= count,
            f"{count} acknowledged writes",
        )
        return clients.acknowledged_since(since)

    def wait_for_renewals(self) -> None:
        """Wait until leases are renewed from now on."""
        clients = self._clients
        assert clients is not None
        before = clients.renewals
        until(lambda: clients.failure is not None or clients.renewals > before, "the renewal of a lease")

    # -- the members ----------------------------------------------------------------------------------------------

    def leader(self, *, but: MemberProcess | None = None) -> MemberProcess:
        """Wait for a leader and answer it.

        Args:
            but: one that does not count, and is not asked.
        """
        found: list[MemberProcess] = []

        def look() -> bool:
            found[:] = [one for one in self.members if one is not but and one.returncode is None and leads(one)]
            return len(found) == 1

        until(look, "a leader")
        return found[0]

    def follower(self) -> MemberProcess:
        """Return a member that does not lead."""
        leader = self.leader()
        return self.rng.choice([member for member in self.members if member is not leader])

    def id_of(self, member: MemberProcess) -> int:
        """Return a member's id."""
        return self._joined.get(member.name, member.founding_id)

    def remove(self, member: MemberProcess) -> None:
        """Take a member out of the cluster; its process, if there is one, is left to end by itself."""
        self._change(lambda api: api.member_remove(rpc_pb2.MemberRemoveRequest(ID=self.id_of(member))))
        self.cluster.members.pop(member.name)

    def add(self, name: str) -> MemberProcess:
        """Add a member to the cluster, start it, and wait until it serves."""
        newcomer = self.cluster.newcomer(name)
        self._change(lambda api: api.member_add(rpc_pb2.MemberAddRequest(peerURLs=[newcomer.peer_url])))
        newcomer.start()
        api = Api(newcomer.endpoint)
        self._joined[name] = api.status(rpc_pb2.StatusRequest()).header.member_id
        api.close()
        return newcomer

    def _change(self, change: Callable[[Api], object]) -> None:
        """Change the membership; asked again while there is no answer, and done if it was done before."""

        def attempt() -> bool:
            api = Api(self.leader().endpoint)
            try:
                change(api)
            except grpc.RpcError as error:
                if error.code() == grpc.StatusCode.UNAVAILABLE:
                    return False
                if "not found" in str(error.details()) or "already exists" in str(error.details()):
                    return True
                raise
            finally:
                api.close()
            return True

        until(attempt, "a change of the membership")

    # -- checking the results -------------------------------------------------------------------------------------

    def judge(self) -> Verdict:
        """Stop the clients and judge all that happened since the beginning; all members run.

        Raises:
            AssertionError: a promise is broken.
        """
        clients, self._clients = self._clients, None
        assert clients is not None
        clients.stop()
        self.calls += clients.calls
        revision = 0
        for member in self.members:
            revision = self._read_all(member)
        log = read_log(self.members[0].endpoint, revision)
        assert log[: len(self.log)] == self.log, "the log changed where it was read before"
        self.log = log
        model = check(log, self.calls)
        assert model.revision == revision
        for key, lease in clients.held.items():
            assert key in model.state, f"the key {key!r} of a lease that was renewed is gone"
            assert model.state[key].lease == lease
        for watcher in self.watchers:
            watcher.wait_for(revision, SECONDS_MAX)
            check_watch(log, watcher.responses)
        hashes = {member.name: hash_of(member, revision) for member in self.members}
        assert len(set(hashes.values())) == 1, f"members differ at revision {revision}: {hashes}"
        written = [call for call in clients.calls if call.request.writes]
        return Verdict(
            acknowledged=sum(call.answer is not None for call in written),
            unknown=sum(call.answer is None for call in written),
            revision=revision,
            renewals=clients.renewals,
            calls=clients.calls,
        )

    def _read_all(self, member: MemberProcess) -> int:
        """Read everything over one member, linearizably; answers the revision."""
        api = Api(member.endpoint)
        try:
            assert is_reached(api.channel, SECONDS_MAX)
            request = Request((ALL,))
            answers: list[Call] = []

            def read() -> bool:
                answers.append(record("judge", request, self.calls, lambda: perform(api, request)))
                return answers[-1].answer is not None

            until(read, f"a read over {member.name}")
            answer = answers[-1].answer
            assert answer is not None
            return answer.revision
        finally:
            api.close()


def leads(member: MemberProcess) -> bool:
    """Tell whether a member says that it leads."""
    api = Api(member.endpoint)
    try:
        status = api.status(rpc_pb2.StatusRequest(), timeout=2)
        return bool(status.leader == status.header.member_id)
    except grpc.RpcError:
        return False
    finally:
        api.close()


def hash_of(member: MemberProcess, revision: int) -> tuple[int, int]:
    """Return a member's hash of its history."""
    api = Api(member.endpoint)
    try:
        answer = api.hash_kv(rpc_pb2.HashKVRequest(revision=revision))
        return answer.hash, answer.compact_revision
    finally:
        api.close()
