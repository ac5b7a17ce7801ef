"""One handler's share of a service's lease. To its holder it is an ordinary session.

A share ends when the lease is lost or when it is closed. Closing deletes the share's keys instead of revoking the
lease, so a recipe or a handler may close its session as if it had a lease of its own. The share's keys are the lease's
keys under its prefixes, and those that were put elsewhere with ``lease=share``.

:class:`~recipes._core.leases.session_source.SharedSession` decides when keys are deleted or moved to another lease.

The server renews a lease only for a user who may write all of its keys. If one handler loses that permission, the other
handlers move to a new lease and keep their fencing tokens.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager

from kvserver.proto.rpc_pb2 import Compare, PutRequest, RequestOp, TxnRequest
from recipes._core.live_scan import live_scan
from recipes.client.key_ranges import to_bytes
from recipes.client.lease_clock import EarlyLosses, SessionState
from recipes.client.session import CLOSED, Session, new_lease_id
from recipes.client.tracked_lease_id import PendingPuts, TrackedLeaseId
from recipes.errors import SessionLostError

ATTACHED_KEYS_MAX = 10_000
"""How many keys outside its prefixes a share remembers. Older ones last as long as the lease."""

BATCH_KEYS = 16
"""Keys per txn when they are deleted or moved; far below the servers' limit of operations."""


class SessionShare(Session):
    """A session that borrows the lease of another.

    Args:
        lease: The session that owns the lease.
        prefixes: Where the holder's keys are, relative to the client's namespace.
        release: Deletes the keys of a closed share.

    Attributes:
        lease: The session whose lease new keys are attached to.
        prefixes: The prefixes.
        is_closed: Whether :meth:`close` was called.
        fences: The number of writes in flight by the key that voids them; see :func:`fenced_by`.
        pending: The puts with ``lease=share`` that may still be applied.
    """

    def __init__(
        self, lease: Session, prefixes: Sequence[str], release: Callable[[SessionShare], Awaitable[None]]
    ) -> None:
        super().__init__(lease.client, ttl=lease.ttl)
        self.lease = lease
        self.prefixes = prefixes
        self.is_closed = False
        self.fences: Counter[str] = Counter()
        self.pending = PendingPuts()
        self._full_prefixes = tuple(map(self._full_key, prefixes))
        self._release = release
        self._attached: OrderedDict[bytes, None] = OrderedDict()
        # This is the lease to which the existing keys are attached. During a move to a new lease, it is still the old
        # lease.
        self._bound_to = lease
        self._reason = ""
        self._lease_id = TrackedLeaseId(lease.lease_id, self._attach, self.pending)
        lease.add_listener(self._changed)

    # The session's state

    def _unnamed_lease_id(self) -> int:
        return self._lease_id

    def _is_kept(self, key: str | bytes) -> bool:
        return self.lease._is_kept(key)

    @property
    def state(self) -> SessionState:
        """The state of the lease, unless this share has ended."""
        return SessionState.LOST if self._reason else self._bound_to.state

    @property
    def remaining(self) -> float:
        """The guaranteed remaining lifetime in seconds; 0 if lost."""
        return 0.0 if self._reason else self._bound_to.remaining

    @property
    def loss(self) -> str:
        """The reason the session was lost."""
        return self._reason or self._bound_to.loss

    def lost_error(self) -> SessionLostError:
        """Return an exception describing why the session was lost."""
        return SessionLostError(self.loss)

    def probe(self) -> None:
        """Renew the lease immediately."""
        self.lease.probe()

    def end(self, why: str) -> None:
        """Report the session as lost. Its keys stay until :meth:`close`."""
        if not self._reason:
            is_lost = self._bound_to.state is SessionState.LOST
            self._reason = self.loss if is_lost else f"session {self.lease.lease_id:x} is lost: {why}"
            EarlyLosses.report()
        # Switch to a random lease ID that no server knows, so that later writes fail as they would with a revoked
        # lease.
        self._lease_id = new_lease_id()
        self._bound_to.remove_listener(self._changed)
        self._changed(SessionState.LOST)

    async def close(self) -> None:
        """End this share and delete its keys. Other shares are unaffected. Idempotent."""
        if not self.is_closed:
            self.is_closed = True
            self.end(CLOSED)
            await self._release(self)

    # Tracking the share's keys, and moving them to another lease

    def _full_key(self, key: str) -> bytes:
        return self.client.namespace + to_bytes(key)

    def _attach(self, key: bytes) -> int:
        """Remember a key that is being attached, and return the share's current lease ID. Called from any thread."""
        if not key.startswith(self._full_prefixes):
            self._attached[key] = None
            if len(self._attached) > ATTACHED_KEYS_MAX:
                self._attached.popitem(last=False)
        return self._lease_id

    def has_attached(self, key: bytes) -> bool:
        """Return whether an absolute key outside the prefixes was put with this share."""
        return key in self._attached

    def owns(self, key: bytes) -> bool:
        """Return whether a key of the lease is deleted with this share. Fences last as long as the lease."""
        is_fence = key in map(self._full_key, self.fences)
        return not is_fence and (key.startswith(self._full_prefixes) or self.has_attached(key))

    def begin_move(self, new: Session) -> None:
        """Attach new keys to another lease."""
        self.lease = new
        self._lease_id = TrackedLeaseId(new.lease_id, self._attach, self.pending)

    async def move_keys(self) -> None:
        """Attach the existing keys to the new lease. They keep their values and their fencing tokens. Idempotent."""
        old = self._bound_to
        keys = list(self._attached)
        # Find the old lease's keys by scanning the prefixes, instead of asking the server to list them. The server
        # refuses that request if the user lacks read permission for any of the lease's keys.
        for prefix in self.prefixes:
            async for item in live_scan(self.client, prefix, None):
                if item.lease_id == old.lease_id:
                    keys.append(self.client.namespace + item.raw_key)
        await write_leased(old, keys, self._reattach)
        if self.state is not SessionState.LOST:
            old.remove_listener(self._changed)
            self._bound_to = self.lease
            self.lease.add_listener(self._changed)
            self._changed(self.state)

    def _reattach(self, key: bytes) -> RequestOp:
        return RequestOp(request_put=PutRequest(key=key, lease=self.lease.lease_id, ignore_value=True))

    def __repr__(self) -> str:
        return f"Session({self.lease.lease_id:x}, ttl={self.ttl}, shared, {self.state.value})"


async def write_leased(
    lease: Session, keys: Sequence[bytes], write: Callable[[bytes], RequestOp], *, unchanged_since: int | None = None
) -> bool:
    """Apply a write to each of the absolute keys that is still attached to a lease. Return whether all were.

    With ``unchanged_since``, keys that were put after that revision are skipped too.
    """
    is_complete = True
    for first in range(0, len(keys), BATCH_KEYS):
        request = TxnRequest()
        for key in keys[first : first + BATCH_KEYS]:
            guarded = request.success.add().request_txn
            guarded.compare.add(key=key, target=Compare.LEASE, lease=lease.lease_id)
            if unchanged_since is not None:
                guarded.compare.add(key=key, target=Compare.MOD, result=Compare.LESS, mod_revision=unchanged_since + 1)
            guarded.success.append(write(key))
        response = await lease.client.rpc.kv.txn(request)
        is_complete &= all(one.response_txn.succeeded for one in response.responses)
    return is_complete


def lease_of(session: Session) -> Session:
    """Return the session whose end deletes a key that is written late: the lease outlives a closed share."""
    return session.lease if isinstance(session, SessionShare) else session


@contextmanager
def fenced_by(session: Session, key: str) -> Iterator[None]:
    """Declare that a put of ``key`` voids the writes of this block, whose outcome is known when the block ends.

    If a share is closed meanwhile, that key is put before its keys are deleted, so that no write arrives afterwards.
    """
    if not isinstance(session, SessionShare):
        yield
        return
    session.fences[key] += 1
    try:
        yield
    finally:
        if session.state is not SessionState.LOST:
            session.fences[key] -= 1
