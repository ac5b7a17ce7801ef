"""Those who read and write: each does one call after the other, at any member, and writes down what it saw.

A :class:`Line` is a client's connection to one member: what it asks arrives late or never, what is answered too. If the
member ends or nothing comes for too long, the outcome is unknown, as it is for a real client.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from kvserver import errors
from kvserver.errors import KvError
from kvserver.mvcc.txn import Txn
from kvserver.node.authorization import AuthEnabledDuringCallError, Caller
from kvserver.node.core.transport import Done, Result, whole
from kvserver.node.service import NodeService
from kvserver.proto import rpc_pb2
from tests.campaigns.faults.checker import Call, Compare, Delete, Get, Put, Request
from tests.campaigns.faults.translation import to_answer, to_message
from tests.campaigns.sim.world import World

if TYPE_CHECKING:
    from tests.campaigns.sim.host import Host

KEYS = [b"key/%d" % number for number in range(8)]
ALL = Get(b"\0", b"\0")
PATIENCE_SECONDS = 4.0

RESPONSES = {
    "put": rpc_pb2.PutResponse,
    "range": rpc_pb2.RangeResponse,
    "delete_range": rpc_pb2.DeleteRangeResponse,
    "txn": rpc_pb2.TxnResponse,
    "compact": rpc_pb2.CompactionResponse,
    "lease_grant": rpc_pb2.LeaseGrantResponse,
    "lease_revoke": rpc_pb2.LeaseRevokeResponse,
    "lease_keepalive": rpc_pb2.LeaseKeepAliveResponse,
    "defragment": rpc_pb2.DefragmentResponse,
    "move_leader": rpc_pb2.MoveLeaderResponse,
    "member_add": rpc_pb2.MemberAddResponse,
    "member_list": rpc_pb2.MemberListResponse,
    "member_promote": rpc_pb2.MemberPromoteResponse,
    "member_remove": rpc_pb2.MemberRemoveResponse,
}

RPCS = {
    name: f"{service}/{''.join(word.capitalize() for word in name.split('_'))}"
    for service, names in {
        "KV": "put range delete_range txn compact",
        "Lease": "lease_grant lease_revoke",
        "Maintenance": "defragment move_leader",
        "Cluster": "member_add member_list member_promote member_remove",
    }.items()
    for name in names.split()
} | {"lease_keepalive": "Lease/LeaseKeepAlive"}
"""The RPCs of the facade's calls."""

_WITH_BYTES = {"put", "delete_range", "txn", "compact", "lease_grant", "lease_revoke"}
"""Calls of the facade that take the serialized request beside the parsed one."""

REFUSED = (
    errors.LeaseNotFoundError,
    errors.LeaseExistsError,
    errors.CompactedError,
    errors.FutureRevisionError,
    errors.NoSpaceError,
    errors.TooManyRequestsError,
    errors.PermissionDeniedError,
    errors.UserEmptyError,
    errors.InvalidAuthTokenError,
    AuthEnabledDuringCallError,
)
"""Errors that say that nothing was changed."""


def token_of(user: str) -> bytes:
    """Return a user's token."""
    return b"token of " + user.encode()


class Head(NamedTuple):
    """What is known of a call before its request."""

    path: bytes
    metadata: dict[bytes, bytes]


class NotSentError(KvError):
    """The call never left the client."""


class LostError(KvError):
    """The connection broke, or nothing came for too long: nobody knows what became of the call."""


Outcome = Callable[[Any], None]
"""Gets the parsed response, or the ``KvError``."""

Begin = Callable[[NodeService, Done], None]
"""Has a member do something."""


class Lines:
    """The connections between clients and members."""

    def __init__(self, world: World, hosts: Sequence[Host]) -> None:
        self.world = world
        self.hosts = hosts

    def delay(self) -> float:
        """How long the way between a client and a member takes."""
        return self.world.between(0.0002, 0.01)

    def any_host(self) -> Host:
        """Choose whom to ask."""
        return self.world.rng.choice(self.hosts)

    def ask(self, host: Host, begin: Begin, outcome: Outcome) -> None:
        """Have a member do something over the virtual connection; ``outcome`` is called once.

        Args:
            host: the member.
            begin: gets the member's facade, and the completion.
            outcome: gets the serialized response, or the error.
        """
        world = self.world
        waiting = [outcome]
        forget: list[Callable[[], None]] = []

        def end(result: object) -> None:
            if waiting:
                timer.cancel()
                for one in forget:
                    one()
                waiting.pop()(result)

        def answered(result: bytes | KvError) -> None:
            world.after(self.delay(), partial(end, result))

        def arrive() -> None:
            process = host.process
            if process is None:
                end(NotSentError())
                return
            forget.append(process.at_end(partial(end, LostError())))
            process.run(partial(begin, process.service, answered))

        timer = world.after(PATIENCE_SECONDS, partial(end, LostError()))
        world.after(self.delay(), arrive)

    def call(self, host: Host, name: str, message: Any, outcome: Outcome, *, user: str = "root") -> None:
        """Make a call of the node's facade as a user; ``outcome`` gets the parsed response, or the error."""
        request = Txn(message) if name == "txn" else message
        arguments = (message.SerializeToString(), request) if name in _WITH_BYTES else (request,)

        def make(service: NodeService, done: Done) -> None:
            getattr(service, name)(*arguments, done)

        def parsed(result: Result) -> None:
            outcome(result if isinstance(result, KvError) else RESPONSES[name].FromString(whole(result)))

        self.ask(host, lambda service, done: self.admit(service, RPCS[name], request, user, make, done), parsed)

    @staticmethod
    def admit(service: NodeService, rpc: str, request: object, user: str, begin: Begin, done: Done) -> None:
        """Begin a call as the handlers of real ones do: with authentication enabled only if its user may make it."""
        users = service.users
        if not users.enabled:
            begin(service, done)
            return
        head = Head(f"/etcdserverpb.{rpc}".encode(), {b"token": token_of(user)})

        def proceed(caller: Caller | None) -> None:
            begin(service, users.with_recheck(head, caller, request, done))

        users.admit(head, "", request, proceed, done)


class History:
    """All calls of a run."""

    def __init__(self, lines: Lines) -> None:
        self.lines = lines
        self.world = lines.world
        self.calls: list[Call] = []
        self.citizens: Sequence[str] = ()
        """Clients that are users of their own; the others are root."""
        self.denied: list[tuple[Call, float]] = []
        """Their calls that were refused for want of a right, and when."""

    def make(
        self,
        client: str,
        request: Request,
        then: Callable[[Call | None], None],
        *,
        host: Host | None = None,
        serializable: bool = False,
    ) -> None:
        """Make a call and write down what came of it.

        Args:
            client: who makes it.
            request: what it asks.
            then: gets the call, without an answer if its outcome is unknown; None if it was refused or never made.
            host: whom to ask; any, if None.
            serializable: whether an old state will do.
        """
        name, message = to_message(request)
        if serializable:
            message.serializable = True
        call = Call(client, request, self.world.now, serializable=serializable)

        def outcome(result: Any) -> None:
            refused = isinstance(result, (NotSentError, *REFUSED))
            if not refused:
                self.calls.append(call)
            if not isinstance(result, KvError):
                call.ended = self.world.now
                call.answer = to_answer(name, result)
            if type(result) is errors.PermissionDeniedError:
                self.denied.append((call, self.world.now))
            what = type(result).__name__ if isinstance(result, KvError) else call.answer.revision if call.answer else 0
            self.world.note("answer" if call.answer else "refused" if refused else "unknown", client, name, what)
            then(None if refused else call)

        user = client if client in self.citizens else "root"
        self.lines.call(host or self.lines.any_host(), name, message, outcome, user=user)


class Client:
    """One who reads and writes."""

    def __init__(self, name: str, history: History, think_seconds: float) -> None:
        self.name = name
        self._history = history
        self._world = history.world
        self._think_seconds = think_seconds
        self._number = 0
        self._stopped = False
        self._next(None)

    def stop(self) -> None:
        """Make no more calls."""
        self._stopped = True

    def _next(self, call: Call | None) -> None:
        if not self._stopped:
            self._world.after(self._world.rng.uniform(0, self._think_seconds), self._act)

    def _act(self) -> None:
        rng = self._world.rng
        self._number += 1
        kind = rng.random()
        key, other = rng.sample(KEYS, 2)
        value = f"{self.name} {self._number}".encode()
        make = partial(self._history.make, self.name)
        if kind < 0.35:
            make(Request((Put(key, value),)), self._next)
        elif kind < 0.42:
            make(Request((Delete(key, rng.choice((b"", b"", b"key/9"))),)), self._next)
        elif kind < 0.55:
            make(Request((rng.choice((ALL, Get(key))),)), self._next)
        elif kind < 0.62:
            make(Request((rng.choice((ALL, Get(key))),)), self._next, serializable=True)
        elif kind < 0.75:
            make(Request((Put(key, value), Put(other, value))), self._next)
        elif kind < 0.85:
            compare = Compare(key, "version", rng.randrange(4))
            make(Request((Put(key, value), Get(other)), (compare,), (Delete(other), Put(key, value))), self._next)
        else:
            make(Request((Get(key),)), partial(self._append, key, value))

    def _append(self, key: bytes, value: bytes, seen: Call | None) -> None:
        """Append to what was read, if it is still that."""
        if seen is None or seen.answer is None:
            self._next(seen)
            return
        (found,) = seen.answer.results
        assert isinstance(found, tuple)
        before = found[0] if found else None
        longer = (before.value[-40:] if before else b"") + b"," + value
        compare = Compare(key, "mod", before.mod_revision if before else 0)
        self._history.make(self.name, Request((Put(key, longer),), (compare,), (Get(key),)), self._next)
