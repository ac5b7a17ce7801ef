"""Questions between members, beside Raft's messages: their kinds, and those that only the leader can answer.

A member that answers a kind of call says so with ``Engine.register_call``. :class:`LeaderCalls` makes calls to the
leader, whoever that is, and repeats them. Writes are forwarded by ``proposals``, which has rules of its own for sending
them again.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from kvserver import errors, limits
from kvserver.errors import KvError
from kvserver.node.core.transport import Done, NotAskedError, Result

PROPOSE = 1
"""Append these proposals to the log. Made by ``proposals`` alone, which knows when it may be made again."""
LEASE_KEEP_ALIVE = 2
"""Renew a lease: a LeaseKeepAliveRequest, answered by a LeaseKeepAliveResponse."""
LEASE_TIME_TO_LIVE = 3
"""Tell what is left of a lease: a LeaseTimeToLiveRequest, answered by a LeaseTimeToLiveResponse."""
MEMBER_CHANGE = 32
"""Change the membership: a ConfChange of one member, answered by a MemberListResponse without a header."""
HASH = 33
"""Hash the state at a revision; see ``node.corruption``. Made to all members, not only to the leader."""
KNOWS_SETTINGS = 40
"""Nothing, answered by nothing: a member that knows this call knows ``formats.SETTINGS``. Made to all members."""
SIGN = 41
"""Sign certificates or revocation lists; JSON both ways, as are the next two. See ``cluster.signer``."""
WANT_KEYS = 42
"""Send the authorities' keys to a voter. Made to all voters."""
TAKE_KEYS = 43
"""Keep the authorities' keys. Made to the voter that wanted them."""
ADMIT = 44
"""Make a machine a spare: an ``Applicant`` of ``cluster.formation``, answered by nothing."""
REPORT = 45
"""Tell how a self-healing cluster is: nothing, answered by a ReportResponse."""
RESIZE = 46
"""Change how many voters it should have: a ResizeRequest, answered by a ReportResponse."""

CallHandler = Callable[[bytes, Done], None]
"""Answers one kind of call: gets its payload, and the completion for the answer."""

_REPEATED = (errors.NotLeaderError, errors.NoLeaderError, errors.TimeoutConnectionLostError, NotAskedError)
"""Errors after which a call is made again."""


class _Call:
    __slots__ = ("done", "kind", "payload", "since")

    def __init__(self, kind: int, payload: bytes, done: Done, since: int) -> None:
        self.kind = kind
        self.payload = payload
        self.done = done
        self.since = since


class LeaderCalls:
    """The calls to the leader that are not answered yet.

    Each is made again after an election or a lost connection, until its time is over: so only calls that may be
    answered twice belong here.
    """

    def __init__(self) -> None:
        self._open: dict[int, _Call] = {}
        self._next = 0
        self._refused: list[int] = []
        self.waiting: list[int] = []
        """The numbers of the calls that are to be made."""

    def __len__(self) -> int:
        return len(self._open)

    def add(self, kind: int, payload: bytes, done: Done, now: int) -> None:
        """Take on a call."""
        if len(self._open) >= limits.FORWARDED_MAX:
            done(errors.TooManyRequestsError())
            return
        self._open[self._next] = _Call(kind, payload, done, now)
        self.waiting.append(self._next)
        self._next += 1

    def withdraw(self, done: Done) -> None:
        """Forget the call with this completion: it is not made again, and not answered."""
        self._open = {number: call for number, call in self._open.items() if call.done is not done}

    def make(self, send: Callable[[int, bytes, Done], None]) -> None:
        """Make the calls that wait, by ``send(kind, payload, done)``."""
        waiting, self.waiting = self.waiting, []
        for number in waiting:
            call = self._open.get(number)
            if call is not None:
                send(call.kind, call.payload, partial(self._answered, number))

    def repeat(self) -> None:
        """Make all calls again, since there is another leader; a late answer to an earlier attempt still counts."""
        self.waiting = list(self._open)
        self._refused = []

    def _answered(self, number: int, result: Result) -> None:
        if isinstance(result, _REPEATED):
            self._refused.append(number)
            return
        call = self._open.pop(number, None)
        if call is not None:
            call.done(result)

    def tick(self) -> None:
        """Let the calls that were refused be made again."""
        if self._refused:
            self.waiting += self._refused
            self._refused = []

    def expire(self, oldest: int, error: KvError) -> None:
        """End the calls that came at tick ``oldest`` or before."""
        late = []
        for number, call in self._open.items():
            if call.since > oldest:
                break
            late.append(number)
        for call in [self._open.pop(number) for number in late]:
            call.done(error)

    def fail(self, error: KvError) -> None:
        """End all calls."""
        calls, self._open = self._open, {}
        for call in calls.values():
            call.done(error)
