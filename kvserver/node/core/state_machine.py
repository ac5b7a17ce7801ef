"""The replicated state machine, to which committed entries are applied.

It holds the store, leases, membership, alarms and users. Applying is deterministic: it depends only on the state and
the entry, never on a clock, randomness, or set or hash order, so members that applied the same entries hold the same
bytes. Only lease expiry on the leader and token idle times use the clock (``now``), and neither is replicated state.

A snapshot is a header chunk (:class:`StateHeader` as JSON) followed by the store's chunks.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Generator, Iterator, Mapping
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from itertools import chain

import orjson
from google.protobuf.message import DecodeError

from kvserver import errors
from kvserver.auth.changes import BY_NUMBER
from kvserver.auth.requests import RequestChecks
from kvserver.auth.store import AuthStore, Identity
from kvserver.errors import DataDirError, KvError
from kvserver.lease import LeaseRow, Lessor
from kvserver.limits import APPLY_KEYS_AT_ONCE, RANGE_KEYS_PER_OPERATION, TXN_BYTES_COUNTED_MAX, TXN_OPERATIONS_FEW
from kvserver.mvcc import SnapshotFormatError, Store, WatchableStore
from kvserver.mvcc.ordered_keys import sorted_slices
from kvserver.mvcc.range_stream import RangeCursor
from kvserver.mvcc.ranges import run
from kvserver.mvcc.requests import (
    ChargePart,
    SerializedResponse,
    apply_delete_range,
    apply_delete_range_slices,
    apply_put,
    apply_range,
    apply_range_slices,
)
from kvserver.mvcc.txn import Operation, Txn, is_long
from kvserver.mvcc.txn_execution import execute, execute_slices, path_slices, touched_keys, touches_more
from kvserver.mvcc.txn_pruning import prune
from kvserver.node.core import log_records
from kvserver.node.core.cluster_version import is_too_old, knows_format_4, knows_format_5, knows_users
from kvserver.node.core.membership import Member, Membership
from kvserver.node.core.quota import overdraft, reserve
from kvserver.node.core.quota.accounting import Budget, SpaceState, smallest
from kvserver.node.core.quota.reserve import Tier
from kvserver.node.core.response_headers import HeaderEncoder
from kvserver.node.core.transport import Done, Result
from kvserver.proto.rpc_pb2 import (
    CORRUPT,
    NOSPACE,
    AlarmMember,
    AlarmRequest,
    AlarmResponse,
    AlarmType,
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
    PutRequest,
    RangeRequest,
    TxnRequest,
)
from kvserver.proto.rpc_pb2 import Member as MemberMessage
from kvserver.raft import ConfChange, ConfState, Entry
from kvserver.version import DATA_FORMAT, data_format_of

log = logging.getLogger(__name__)

SNAPSHOT_FORMAT = 1
SNAPSHOT_FORMAT_WITH_USERS = 2
"""Releases without authentication reject this format, instead of serving the data unprotected."""
SNAPSHOT_FORMAT_WITH_SETTINGS = 3
"""Releases without join tokens reject this format, instead of dropping the tokens. It may also contain users."""
SNAPSHOT_FORMAT_4 = 4
"""Written once the cluster version allows it. Adds space budgets and lease checkpoints to the formats above."""
SNAPSHOT_FORMAT_5 = 5
"""Written once the cluster version allows it. Adds disk limits."""

_REJECTED_WHEN_CORRUPT = (
    log_records.PUT,
    log_records.DELETE_RANGE,
    log_records.TXN,
    log_records.RESERVE_PUT,
    log_records.RESERVE_TXN,
    log_records.LAST_RESERVE_TXN,
    log_records.OVERDRAFT_PUT,
    log_records.OVERDRAFT_TXN,
    log_records.COMPACT,
    log_records.LEASE_GRANT,
    log_records.LEASE_REVOKE,
)

_REJECTED_IF_ANONYMOUS = tuple(
    kind[0] for kind in (*_REJECTED_WHEN_CORRUPT, log_records.ALARM, log_records.AUTH_CHANGE)
)
"""The kinds that clients can request. The others are internal, except for a login, which precedes authentication."""

_PARSERS: dict[int, Callable[[bytes], object]] = {
    log_records.PUT[0]: PutRequest.FromString,
    log_records.RESERVE_PUT[0]: PutRequest.FromString,
    log_records.OVERDRAFT_PUT[0]: PutRequest.FromString,
    log_records.DELETE_RANGE[0]: DeleteRangeRequest.FromString,
    log_records.LEASE_REVOKE[0]: LeaseRevokeRequest.FromString,
}
"""The kinds whose request must be parsed for the permission check."""


_TXNS = tuple(kind[0] for kind in log_records.TXN_BY_TIER)


class Job:
    """A long-running job: a generator that does one bounded slice per step, and the completion for its result."""

    __slots__ = ("done", "steps")

    def __init__(self, steps: Generator[None, None, SerializedResponse], done: Done | None = None) -> None:
        self.steps = steps
        self.done = done


class LongEntry(Job):
    """An entry that takes multiple steps to apply. Its effects are invisible until the last step.

    No other entry may be applied, and no compaction may run, between its steps.
    """

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class StateHeader:
    """The first chunk of a snapshot: all replicated state except the key-values."""

    index: int
    term: int
    cluster_id: int
    membership: Membership
    conf_state: ConfState
    leases: list[LeaseRow]
    """The leases without their keys, which are recovered from the store."""
    alarms: list[tuple[int, AlarmType.ValueType]]
    auth: Mapping[str, object] | None = None
    """The result of :meth:`AuthStore.snapshot`; None if no user or role was ever created."""
    space: SpaceState = field(default_factory=SpaceState)
    is_bump_pending: bool = False

    def encode(self) -> bytes:
        """Serialize the header."""
        return orjson.dumps(self._fields())

    def encode_slices(self, leases: Iterator[list[LeaseRow]]) -> Iterator[bytes]:
        """Capture the header now and serialize it in steps, with a possibly very large set of leases.

        Args:
            leases: batches of leases, used instead of ``self.leases``.

        Returns:
            An iterator that yields ``b""`` after each step but the last, and then the chunk.
        """
        return _with_leases(self._fields(), leases)

    def _fields(self) -> dict[str, object]:
        users = {} if self.auth is None else {"auth": self.auth}
        settings = {"settings": dict(self.membership.settings)} if self.membership.settings else {}
        budgets = [[member_id, *budget] for member_id, budget in sorted(self.space.budgets.items())]
        space = {} if self.space == SpaceState() else {"budgets": budgets, "space_alarm": self.space.alarm_member}
        without_settings = SNAPSHOT_FORMAT_WITH_USERS if users else SNAPSHOT_FORMAT
        before_4 = SNAPSHOT_FORMAT_WITH_SETTINGS if settings else without_settings
        before_5 = SNAPSHOT_FORMAT_4 if knows_format_4(self.membership.cluster_version) else before_4
        return {
            "format": SNAPSHOT_FORMAT_5 if knows_format_5(self.membership.cluster_version) else before_5,
            "index": self.index,
            "term": self.term,
            "cluster_id": f"{self.cluster_id:x}",
            "cluster_version": self.membership.cluster_version,
            "members": [member.message().SerializeToString().hex() for member in self.membership.members()],
            "removed": self.membership.removed(),
            "conf_state": asdict(self.conf_state),
            "leases": self.leases,
            "alarms": self.alarms,
            **users,
            **settings,
            **space,
            **({"disks": sorted(self.space.disks.items())} if self.space.disks else {}),
            **({"bump_pending": True} if self.is_bump_pending else {}),
        }

    @classmethod
    def decode(cls, chunk: bytes, name: str) -> StateHeader:
        """Parse a header chunk.

        Args:
            chunk: the output of :meth:`encode`.
            name: the chunk's source, for error messages.

        Raises:
            DataDirError: the format is invalid or unsupported.
        """
        try:
            fields = orjson.loads(chunk)
            if fields["format"] not in range(SNAPSHOT_FORMAT, SNAPSHOT_FORMAT_5 + 1):
                raise DataDirError(
                    f"{name}: snapshot format {fields['format']!r}, this version reads up to {SNAPSHOT_FORMAT_5}"
                )
            members = [MemberMessage.FromString(bytes.fromhex(text)) for text in fields["members"]]
            state = fields["conf_state"]
            return cls(
                index=fields["index"],
                term=fields["term"],
                cluster_id=int(fields["cluster_id"], 16),
                membership=Membership(
                    map(Member.from_message, members),
                    fields.get("removed", ()),
                    fields["cluster_version"],
                    fields.get("settings"),
                ),
                conf_state=ConfState(
                    tuple(state["voters"]),
                    tuple(state["learners"]),
                    tuple(state["voters_outgoing"]),
                    tuple(state["learners_next"]),
                    state["auto_leave"],
                ),
                leases=[(lease_id, ttl, *checkpoint) for lease_id, ttl, *checkpoint in fields["leases"]],
                alarms=[(member_id, kind) for member_id, kind in fields["alarms"]],
                auth=dict(fields["auth"])
                if "auth" in fields or fields["format"] == SNAPSHOT_FORMAT_WITH_USERS
                else None,
                space=SpaceState(
                    {member_id: Budget(*sizes) for member_id, *sizes in fields.get("budgets", ())},
                    fields.get("space_alarm", 0),
                    dict(fields.get("disks", ())),
                ),
                is_bump_pending=fields.get("bump_pending", False),
            )
        except (ValueError, KeyError, TypeError) as error:
            raise DataDirError(f"{name}: invalid snapshot header: {error!r}") from error


def _with_leases(fields: dict[str, object], leases: Iterator[list[LeaseRow]]) -> Iterator[bytes]:
    parts: list[bytes] = []
    for some in leases:
        if parts:
            yield b""
        parts.append(orjson.dumps(some)[1:-1])
    yield orjson.dumps(fields | {"leases": orjson.Fragment(b"[%b]" % b",".join(parts))})


Applier = Callable[[bytes, object], Result | Job]
"""Applies one kind of entry, given its data and its parsed request if available."""


class StateMachine:
    """The replicated state of one member. Only :meth:`apply` changes it."""

    def __init__(
        self,
        headers: HeaderEncoder,
        *,
        lease_ttl_min_seconds: int,
        progress_interval_ticks: int,
        token_ttl_seconds: float = 300.0,
    ) -> None:
        self.headers = headers
        self.lessor = Lessor(lease_ttl_min_seconds)
        self.store = Store(self.lessor)
        self.watchable = WatchableStore(self.store, progress_interval_ticks)
        self.membership = Membership()
        self.auth = AuthStore(token_ttl_seconds)
        self.checks = RequestChecks(self.auth, self.lessor, lambda: knows_format_5(self.membership.cluster_version))
        self.before_notify: Callable[[], None] = lambda: None
        """Called before applying an entry that clients can observe before ``Engine.notify``.

        A compaction flushes pending events to watchers, and a permission change ends streams and reads.
        """
        self.on_auth_changed: Callable[[], None] = lambda: None
        """Called when users, roles or the auth status have changed, before the next entry is applied."""
        self.settings_listeners: list[Callable[[], None]] = []
        """Called when the settings of the cluster may have changed."""
        self.conf_state = ConfState()
        self.applied_index = 0
        self.applied_term = 0
        self.restored_index = 0
        """The index of the last snapshot that was restored."""
        self.replayed_bytes = 0
        """The total size of the entries replayed at startup."""
        self.now = 0.0
        self.puts = 0
        self.deletes = 0
        self.txns = 0
        self.operations = 0
        """The cost of single-step applies: longer txns, the ranges of txns, and the keys of deletes."""
        self.leases_granted = 0
        self.leases_revoked = 0
        self.jobs: list[Job] = []
        """Jobs started by applied entries, for the engine to run."""
        self.conf_changes: list[ConfChange] = []
        """Applied membership changes, for the engine to pass to the Raft core."""
        self.no_space = False
        """Whether etcd's NOSPACE alarm is raised, by any member or client. It blocks all growth until disarmed."""
        self.space = SpaceState()
        self.is_bump_pending = False
        """Whether the store was restored from a backup and is still waiting for its ``REVISION_BUMP``."""
        self.reserve_rejections = 0
        self.corrupt = False
        """Whether CORRUPT is raised, by any member."""
        self._alarms: dict[tuple[int, AlarmType.ValueType], None] = {}
        self._latest_name = log_records.CLUSTER, Identity("", 0)
        """The identity prefix of the latest named entry, both encoded and decoded."""
        self._appliers = self._normal_appliers()
        self._trusted_appliers = self._appliers
        """The trusted appliers are for proposals that have passed the permission check."""
        self._has_waiter = True
        self.takes_puts = True
        """Whether puts are applied unconditionally: no alarm is raised and authentication is disabled."""

    def _normal_appliers(self) -> dict[int, Applier]:
        return {
            log_records.PUT[0]: self._apply_put,
            log_records.DELETE_RANGE[0]: self._apply_delete_range,
            log_records.TXN[0]: self._apply_txn,
            log_records.COMPACT[0]: self._apply_compact,
            log_records.LEASE_GRANT[0]: self._apply_lease_grant,
            log_records.LEASE_REVOKE[0]: self._apply_lease_revoke,
            log_records.LEASE_CHECKPOINT[0]: self._apply_lease_checkpoint,
            log_records.ALARM[0]: self._apply_alarm,
            log_records.MEMBER_PUBLISH[0]: self._apply_member_publish,
            log_records.CLUSTER_VERSION[0]: self._apply_cluster_version,
            log_records.FORMAT_VERSION[0]: self._apply_cluster_version,
            log_records.SETTINGS[0]: self._apply_settings,
            log_records.AUTH_CHANGE[0]: self._apply_auth_change,
            log_records.LOGIN[0]: self._apply_login,
            log_records.TOKENS_USED[0]: self._apply_tokens_used,
            log_records.TOKENS_ENDED[0]: self._apply_tokens_ended,
            log_records.SPACE_BUDGET[0]: self._apply_space_budget,
            log_records.DISK_LIMIT[0]: self._apply_disk_limit,
            log_records.SPACE_ALARM[0]: self._apply_space_alarm,
            log_records.RESERVE_PUT[0]: partial(self._apply_reserve_put, Tier.RESERVE),
            log_records.OVERDRAFT_PUT[0]: partial(self._apply_reserve_put, Tier.OVERDRAFT),
            log_records.RESERVE_TXN[0]: partial(self._apply_reserve_txn, Tier.RESERVE),
            log_records.LAST_RESERVE_TXN[0]: partial(self._apply_reserve_txn, Tier.LAST_RESERVE),
            log_records.OVERDRAFT_TXN[0]: partial(self._apply_reserve_txn, Tier.OVERDRAFT),
            log_records.REVISION_BUMP[0]: self._apply_revision_bump,
            log_records.FORWARDED[0]: self._apply_forwarded,
            log_records.NAMED[0]: self._apply_named,
        }

    # -- applying -------------------------------------------------------------------------------------------------

    def apply(self, entry: Entry, request: object) -> Result | Job:
        """Apply one committed entry.

        Hot: called once per client write (benchmark ``put``).

        Args:
            entry: the entry.
            request: the parsed request if this member proposed it, otherwise None.

        Returns:
            The response, or a job that will produce it. An error result leaves the state unchanged.

        Raises:
            DataDirError: this version does not support the entry's kind.
        """
        if entry.type:
            return self._apply_conf_change(entry)
        data = entry.data
        if not data:
            return b""
        try:
            applier = self._appliers[data[0]]
        except KeyError:
            raise _unknown_kind(data[0], entry.index) from None
        try:
            return applier(data, request)
        except KvError as error:
            return error.as_result()

    def apply_without_waiter(self, entry: Entry) -> Result | Job:
        """Like :meth:`apply`, for an entry with no local waiter. The response may be skipped.

        Hot: called once per client write on every follower (benchmark ``put``, three members).
        """
        data = entry.data
        if data[:1] == log_records.PUT and not entry.type and self.takes_puts:
            request = PutRequest.FromString(data[1:])
            if not (request.lease or request.ignore_lease or request.ignore_value):
                self.puts += 1
                self.store.put(request.key, request.value)
                return b""
        self._has_waiter = False
        try:
            return self.apply(entry, None)
        finally:
            self._has_waiter = True

    def _apply_forwarded(self, data: bytes, request: object) -> Result | Job:
        """Apply a forwarded entry, skipping the proposal id, which only the proposer uses."""
        inner = data[log_records.FORWARDED_BYTES :]
        applier = self._appliers.get(inner[0])
        if applier is None:
            raise _unknown_kind(inner[0])
        return applier(inner, request)

    def _apply_named(self, data: bytes, request: object) -> Result | Job:
        """Apply an entry from a user or the cluster itself, checking permissions if authentication is enabled."""
        name, who = self._latest_name
        # If this entry starts with the same encoded user as the previous entry, reuse the decoded user. The encoding
        # includes the length of the user's name, so a longer name that starts with the same bytes cannot match.
        if data.startswith(name) and len(data) > len(name):
            inner = data[len(name) :]
        else:
            user, revision, inner = log_records.decode_name(data)
            who = Identity(user, revision)
            self._latest_name = data[: -len(inner)], who
        applier = self._trusted_appliers.get(inner[0])
        if applier is None:
            raise _unknown_kind(inner[0])
        if who.user and self.auth.enabled:
            if inner[0] in _TXNS:
                return self._apply_txn_of(who, inner, request, applier)
            if request is None and inner[0] in _PARSERS:
                request = _PARSERS[inner[0]](inner[1:])
            # Fast path: a plain put to a permitted key needs no further check.
            if (
                request.__class__ is not PutRequest
                or request.lease
                or request.prev_kv
                or not self.auth.may_write(who, request.key)
            ):
                self._check(who, inner[0], request)
        return applier(inner, request)

    def _check(self, who: Identity, kind: int, request: object) -> None:
        """Check that a user may make this write. Requests not listed here require the root role."""
        checks = self.checks
        if isinstance(request, PutRequest):
            checks.put(who, request)
        elif isinstance(request, DeleteRangeRequest):
            checks.delete_range(who, request)
        elif isinstance(request, LeaseRevokeRequest):
            checks.lease_write(who, request.ID)
        elif kind != log_records.LEASE_GRANT[0]:
            self.auth.check_root(who)

    def _apply_txn_of(self, who: Identity | None, data: bytes, request: object, applier: Applier) -> Result | Job:
        """Parse and authorize a txn as needed, then apply it. A very large txn is processed in steps.

        Args:
            who: the user to authorize, or None to skip the check.
            data: the entry data.
            request: the unpacked txn or its message, if this member already has either.
            applier: applies the parsed txn.
        """
        if not isinstance(request, Txn):
            message = request if type(request) is TxnRequest else TxnRequest.FromString(data[1:])
            if is_long(message, len(data)):
                return LongEntry(self._txn_slices(who, data, message, applier))
            request = Txn(message)
        if who is not None:
            if request.is_long:
                return LongEntry(self._txn_slices(who, data, request, applier))
            self.checks.txn(who, request)
        return applier(data, request)

    def _txn_slices(
        self, who: Identity | None, data: bytes, request: TxnRequest | Txn, applier: Applier
    ) -> Generator[None, None, SerializedResponse]:
        txn = request if isinstance(request, Txn) else (yield from Txn.slices(request))
        if who is not None:
            yield from self.checks.txn_slices(who, txn)
        result = applier(data, txn)
        if isinstance(result, Job):
            return (yield from result.steps)
        if isinstance(result, KvError):
            raise result
        return result

    def as_cluster(self, kind: bytes) -> bytes:
        """Return ``kind`` with the prefix for internal proposals, if the cluster version supports it.

        The prefix is added even with authentication disabled, because it may be enabled before the entry is applied.
        """
        return log_records.CLUSTER + kind if knows_users(self.membership.cluster_version) else kind

    def _apply_auth_change(self, data: bytes, request: object) -> Result:
        change = BY_NUMBER.get(data[1])
        if change is None:
            raise DataDirError(f"unknown auth change {data[1]}: it was written by a newer version")
        self.before_notify()
        change.make(self.auth, change.request.FromString(data[2:]))
        self._choose_appliers()
        self.on_auth_changed()
        answer: bytes = change.response(header=self.headers.message(self.store.revision)).SerializeToString()
        return answer

    def _apply_login(self, data: bytes, request: object) -> Result:
        digest, revision, name = log_records.decode_login(data)
        auth = self.auth
        if not auth.enabled:
            raise errors.AuthNotEnabledError
        # Users or roles have changed since the password was verified, so the password may no longer be valid.
        if revision != auth.revision:
            raise errors.AuthOldRevisionError
        auth.tokens.add(digest, name, self.now)
        return self.headers.framed(self.store.revision)

    def _apply_tokens_used(self, data: bytes, request: object) -> Result:
        for digest, age in log_records.decode_uses(data):
            self.auth.tokens.used(digest, self.now - age)
        return b""

    def _apply_tokens_ended(self, data: bytes, request: object) -> Result:
        for digest in log_records.decode_digests(data):
            self.auth.tokens.end(digest)
        return b""

    def _apply_put(self, data: bytes, request: object) -> Result:
        if not isinstance(request, PutRequest):
            request = PutRequest.FromString(data[1:])
        self.puts += 1
        store = self.store
        if request.lease or request.ignore_lease or request.ignore_value:
            return apply_put(store, request, self.headers.framed)
        previous = store.put(request.key, request.value)
        if previous is not None and request.prev_kv:
            return self.headers.framed(store.revision) + previous
        return self.headers.framed(store.revision)

    def _apply_delete_range(self, data: bytes, request: object) -> Result | Job:
        if not isinstance(request, DeleteRangeRequest):
            request = DeleteRangeRequest.FromString(data[1:])
        self.deletes += 1
        if request.range_end:
            keys = self.store.estimate(request.key, request.range_end)
            if keys > APPLY_KEYS_AT_ONCE:
                return LongEntry(apply_delete_range_slices(self.store, request, self.headers.framed))
            self.operations += keys
        return apply_delete_range(self.store, request, self.headers.framed)

    def _apply_txn(self, data: bytes, request: object) -> Result | Job:
        if isinstance(request, Txn):
            # The txn is already parsed, either for a check of permissions or space, or because it was too large to
            # prune. Drop its reads if no client on this member waits for the response.
            if not self._has_waiter and request.has_ranges and request.summary.is_plain and not request.is_long:
                request.drop_reads()
        elif self._has_waiter or len(data) > TXN_BYTES_COUNTED_MAX:
            return self._apply_txn_of(None, data, request, self._apply_txn)
        else:
            message = TxnRequest.FromString(data[1:])
            pruned = prune(self.store, message)
            if pruned is None:
                return self._apply_txn_of(None, data, message, self._apply_txn)
            request = pruned
        self.txns += 1
        if request.has_ranges or request.length > APPLY_KEYS_AT_ONCE:
            keys = touched_keys(self.store, request, APPLY_KEYS_AT_ONCE)
            if keys > APPLY_KEYS_AT_ONCE:
                return LongEntry(execute_slices(self.store, request, self.headers.framed))
            self.operations += keys // RANGE_KEYS_PER_OPERATION
        if request.length > TXN_OPERATIONS_FEW:
            self.operations += request.length
        return execute(self.store, request, self.headers.framed, responds=self._has_waiter)

    def _apply_reserve_put(self, tier: Tier, data: bytes, request: object) -> Result | Job:
        if not isinstance(request, PutRequest):
            request = PutRequest.FromString(data[1:])
        run(self._check_reserve(tier, None, [request]))
        return self._trusted_appliers[log_records.PUT[0]](data, request)

    def _apply_reserve_txn(self, tier: Tier, data: bytes, request: object) -> Result | Job:
        if not isinstance(request, Txn):
            return self._apply_txn_of(None, data, request, partial(self._apply_reserve_txn, tier))
        steps = self._reserve_txn_slices(tier, data, request)
        return LongEntry(steps) if touches_more(self.store, request, APPLY_KEYS_AT_ONCE) else run(steps)

    def _reserve_txn_slices(self, tier: Tier, data: bytes, txn: Txn) -> Generator[None, None, SerializedResponse]:
        yield from self._check_reserve(tier, txn, (yield from path_slices(self.store, txn)))
        return (yield from self._txn_slices(None, data, txn, self._trusted_appliers[log_records.TXN[0]]))

    def _check_reserve(self, tier: Tier, txn: Txn | None, operations: list[Operation]) -> Generator[None, None, None]:
        try:
            yield from reserve.check_slices(self.store, self.lessor, self._reserve_budget(), operations)
            if tier > Tier.RESERVE:
                yield from overdraft.check_slices(
                    self.store, self.lessor, txn, operations, is_overdraft=tier is Tier.OVERDRAFT
                )
        except errors.NoSpaceError:
            self.reserve_rejections += 1
            raise

    def _reserve_budget(self) -> Budget:
        """Return the smallest budget that a member has published. Since data format 5, learners are ignored."""
        budgets = self.space.budgets
        if not knows_format_5(self.membership.cluster_version):
            return smallest(budgets.values())
        learners = {member.member_id for member in self.membership.members() if member.is_learner}
        return smallest(budget for member_id, budget in budgets.items() if member_id not in learners)

    def _apply_space_budget(self, data: bytes, request: object) -> Result:
        member_id, *sizes = log_records.decode_budget(data)
        if self.membership.get(member_id) is not None:
            self.space.budgets[member_id] = Budget(*sizes)
        return b""

    def _apply_disk_limit(self, data: bytes, request: object) -> Result:
        member_id, size_bytes = log_records.decode_disk_limit(data)
        if size_bytes and self.membership.get(member_id) is not None:
            self.space.disks[member_id] = size_bytes
        else:
            self.space.disks.pop(member_id, None)
        return b""

    def _apply_space_alarm(self, data: bytes, request: object) -> Result:
        self.space.alarm_member = log_records.decode_alarm(data)
        return b""

    def _apply_compact(self, data: bytes, request: object) -> Result | Job:
        if not isinstance(request, CompactionRequest):
            request = CompactionRequest.FromString(data[1:])
        self.before_notify()
        removal = self.store.compact(request.revision)
        answer = CompactionResponse(header=self.headers.message(self.store.revision)).SerializeToString()
        job = self._add_job(removal, answer)
        return job if request.physical else answer

    def _apply_revision_bump(self, data: bytes, request: object) -> Result:
        # After a restore, every member proposes to raise the revision. Only the first of these entries takes effect.
        if self.is_bump_pending:
            self.is_bump_pending = False
            self.before_notify()
            self._add_job(self.store.bump(max(log_records.decode_revision(data), self.store.revision + 1)))
            log.info("the restored store continues at revision %d", self.store.revision)
        return b""

    def _add_job(self, removal: Generator[None, None, None], answer: bytes = b"") -> Job:
        def steps() -> Generator[None, None, bytes]:
            yield from removal
            return answer

        job = Job(steps())
        self.jobs.append(job)
        return job

    def _apply_lease_grant(self, data: bytes, request: object) -> Result:
        if not isinstance(request, LeaseGrantRequest):
            request = LeaseGrantRequest.FromString(data[1:])
        lease = self.lessor.grant(request.ID, request.TTL, self.now)
        self.leases_granted += 1
        return LeaseGrantResponse(
            header=self.headers.message(self.store.revision), ID=lease.lease_id, TTL=lease.ttl
        ).SerializeToString()

    def _apply_lease_revoke(self, data: bytes, request: object) -> Result | Job:
        if not isinstance(request, LeaseRevokeRequest):
            request = LeaseRevokeRequest.FromString(data[1:])
        keys = self.lessor.key_count(request.ID)
        if keys > APPLY_KEYS_AT_ONCE:
            return LongEntry(self._revoke_slices(request.ID))
        self.operations += keys
        self.store.delete_keys(self.lessor.revoke(request.ID))
        return self._revoked()

    def _revoke_slices(self, lease_id: int) -> Generator[None, None, bytes]:
        """Delete the keys before the lease, so that a snapshot taken between steps still contains the lease."""
        keys = yield from sorted_slices(self.lessor.keys(lease_id), self.store.SLICE_KEYS)
        yield from self.store.txn_slices(self.store.delete_slices(keys))
        self.lessor.revoke(lease_id)
        return self._revoked()

    def _revoked(self) -> bytes:
        self.leases_revoked += 1
        return LeaseRevokeResponse(header=self.headers.message(self.store.revision)).SerializeToString()

    def _apply_lease_checkpoint(self, data: bytes, request: object) -> Result:
        for lease_id, seconds in log_records.decode_checkpoints(data):
            self.lessor.checkpoint(lease_id, seconds)
        return b""

    def _apply_alarm(self, data: bytes, request: object) -> Result:
        if not isinstance(request, AlarmRequest):
            request = AlarmRequest.FromString(data[1:])
        alarm = (request.memberID, request.alarm)
        changed = []
        if request.action == AlarmRequest.ACTIVATE:
            self._alarms[alarm] = None
            changed = [alarm]
        elif request.action == AlarmRequest.DEACTIVATE and alarm in self._all_alarms():
            self._alarms.pop(alarm, None)
            if alarm == (self.space.alarm_member, NOSPACE):
                self.space.alarm_member = 0
            changed = [alarm]
        self._alarms_changed()
        return AlarmResponse(
            header=self.headers.message(self.store.revision),
            alarms=[AlarmMember(memberID=member_id, alarm=kind) for member_id, kind in changed],
        ).SerializeToString()

    def _apply_member_publish(self, data: bytes, request: object) -> Result:
        message = MemberMessage.FromString(data[1:])
        self.membership.publish(message.ID, message.name, message.clientURLs)
        log.info("published member %x with name %s and client URLs %s", message.ID, message.name, message.clientURLs)
        return b""

    def _apply_cluster_version(self, data: bytes, request: object) -> Result:
        version = data[1:].decode()
        # Stop if the cluster has moved to a newer data format. Even entries of known kinds may then follow new rules,
        # and applying them by the old rules would make this member diverge.
        if (data_format := data_format_of(version)) > DATA_FORMAT:
            raise DataDirError(
                f"the cluster has moved to data format {data_format}, but this version reads up to {DATA_FORMAT}: "
                "start the newer version, or restore a backup"
            )
        if is_too_old(version, self.membership.cluster_version):
            # Ignore a lower version. The log may hold a lower version after a higher one, but the cluster version never
            # decreases.
            return b""
        self.membership.cluster_version = version
        log.info("enabled capabilities for version %s", self.membership.cluster_version)
        return b""

    def _apply_settings(self, data: bytes, request: object) -> Result:
        changes, expected = log_records.decode_settings(data)
        settings = self.membership.settings
        if any(settings.get(name) != value for name, value in expected.items()):
            raise KvError("kvserver: the cluster's settings were changed concurrently; try again", errors.Code.ABORTED)
        for name, value in changes.items():
            if value is None:
                settings.pop(name, None)
            else:
                settings[name] = value
        for listener in self.settings_listeners:
            listener()
        return b""

    def _apply_conf_change(self, entry: Entry) -> Result:
        """Apply a membership change and queue it for the Raft core. A change that has become invalid is a no-op."""
        change = ConfChange.decode(entry.data)
        if change.changes:
            try:
                self.membership.change(change)
            except KvError as error:
                log.warning("the membership change at index %d has no effect: %s", entry.index, error)
                self.conf_changes.append(_void(change))
                return error.as_result()
            log.info("changed the membership: %s", _described(change))
            for single in change.changes:
                if self.membership.get(single.node_id) is None:
                    self.space.budgets.pop(single.node_id, None)
                    self.space.disks.pop(single.node_id, None)
        self.conf_changes.append(change)
        return b""

    # -- reading --------------------------------------------------------------------------------------------------

    def range(self, request: RangeRequest) -> SerializedResponse:
        """Read a small range in one step.

        Raises:
            CompactedError, FutureRevisionError: the revision is outside the store's history.
            CorruptError: the CORRUPT alarm is raised.
        """
        if self.corrupt:
            raise errors.CorruptError
        return apply_range(self.store, request, self.headers.framed)

    def range_slices(
        self, request: RangeRequest, charge: ChargePart | None = None
    ) -> Generator[None, None, SerializedResponse]:
        """Read a large range in slices. Raises the same errors as :meth:`range`."""
        if self.corrupt:
            raise errors.CorruptError
        return apply_range_slices(self.store, request, self.headers.framed, charge)

    def range_cursor(self, request: RangeRequest, chunk_bytes: int) -> RangeCursor:
        """Return a cursor that reads a range in chunks. Raises the same errors as :meth:`range`."""
        if self.corrupt:
            raise errors.CorruptError
        return RangeCursor(self.store, request, self.headers.framed, chunk_bytes)

    def read_txn(self, txn: Txn) -> SerializedResponse:
        """Run a small read-only txn in one step. Raises the same errors as :meth:`range`."""
        if self.corrupt:
            raise errors.CorruptError
        return execute(self.store, txn, self.headers.framed)

    def read_txn_slices(self, txn: Txn, charge: ChargePart | None = None) -> Generator[None, None, SerializedResponse]:
        """Run a large read-only txn in slices. Raises the same errors as :meth:`range`, before the first step."""
        if self.corrupt:
            raise errors.CorruptError
        return execute_slices(self.store, txn, self.headers.framed, charge)

    def alarms(self, *, lasting_only: bool = False) -> list[AlarmMember]:
        """List the active alarms. ``lasting_only`` excludes the self-clearing alarm."""
        alarms = self._alarms if lasting_only else self._all_alarms()
        return [AlarmMember(memberID=member_id, alarm=kind) for member_id, kind in sorted(alarms)]

    def _all_alarms(self) -> set[tuple[int, AlarmType.ValueType]]:
        raised_by = self.space.alarm_member
        return {*self._alarms, (raised_by, NOSPACE)} if raised_by else set(self._alarms)

    def _alarms_changed(self) -> None:
        raised = [kind for _, kind in self._alarms]
        self.no_space = NOSPACE in raised
        self.corrupt = CORRUPT in raised
        self._choose_appliers()

    def _choose_appliers(self) -> None:
        """Select the appliers for the current alarms and auth status.

        NOSPACE rejects growth, CORRUPT rejects key and lease writes, and authentication rejects anonymous writes.
        """
        self._appliers = self._normal_appliers()
        self._trusted_appliers = self._appliers
        if self.no_space:
            self._appliers[log_records.PUT[0]] = self._reject_growth
            self._appliers[log_records.LEASE_GRANT[0]] = self._reject_growth
            self._appliers[log_records.TXN[0]] = self._apply_shrinking_txn
        if self.corrupt:
            for kind in _REJECTED_WHEN_CORRUPT:
                self._appliers[kind[0]] = self._reject_corrupt
        if self.auth.enabled:
            self._appliers = {**self._trusted_appliers, **dict.fromkeys(_REJECTED_IF_ANONYMOUS, self._reject_anonymous)}
        self.takes_puts = self._appliers[log_records.PUT[0]] == self._apply_put

    @staticmethod
    def _reject_anonymous(data: bytes, request: object) -> Result:
        raise errors.UserEmptyError

    @staticmethod
    def _reject_growth(data: bytes, request: object) -> Result:
        raise errors.NoSpaceError

    @staticmethod
    def _reject_corrupt(data: bytes, request: object) -> Result:
        raise errors.CorruptError

    def _apply_shrinking_txn(self, data: bytes, request: object) -> Result | Job:
        if not isinstance(request, Txn):
            return self._apply_txn_of(None, data, request, self._apply_shrinking_txn)
        if request.summary.put_keys:
            raise errors.NoSpaceError
        return self._apply_txn(data, request)

    # -- snapshots ------------------------------------------------------------------------------------------------

    def snapshot(self) -> Iterator[bytes]:
        """Pin the current state and return its chunks, which can be consumed while the state keeps changing.

        Empty chunks carry no data: they only break up steps that would otherwise take too long.
        """
        header = StateHeader(
            self.applied_index,
            self.applied_term,
            self.headers.cluster_id,
            self.membership,
            self.conf_state,
            [],
            sorted(self._alarms),
            None if self.auth.is_pristine else self.auth.snapshot(),
            self.space,
            self.is_bump_pending,
        )
        return chain(header.encode_slices(self.lessor.snapshot_slices()), self.store.snapshot())

    def restore(self, chunks: Iterator[bytes], name: str) -> None:
        """Replace the state with a snapshot in one step; see :meth:`restore_slices`."""
        run(self.restore_slices(chunks, name, sys.maxsize))

    def restore_slices(
        self, chunks: Iterator[bytes], name: str, slice_keys: int = Store.SLICE_KEYS
    ) -> Generator[None, None, None]:
        """Replace the state with a snapshot. The new state is built in slices and swapped in by the last step.

        The old state stays readable until then. No entry may be applied meanwhile.

        Args:
            chunks: the output of :meth:`snapshot`.
            name: the snapshot's source, for error messages.
            slice_keys: the maximum number of keys sorted per step.

        Raises:
            DataDirError: the snapshot is invalid or belongs to another cluster; the state is unchanged.
        """
        header = StateHeader.decode(next(filter(None, chunks), b""), name)
        if header.cluster_id != self.headers.cluster_id:
            raise DataDirError(
                f"{name}: the snapshot belongs to cluster {header.cluster_id:x}, but the log to cluster "
                f"{self.headers.cluster_id:x}: the directory mixes the files of two members"
            )
        try:
            store = yield from Store.restore_slices(chunks, self.lessor, slice_keys)
        except SnapshotFormatError as error:
            raise DataDirError(f"{name}: invalid key-value data in the snapshot: {error}") from error
        lessor = Lessor(self.lessor.minimum_ttl)
        yield from lessor.restore_slices(header.leases)
        for attachments in store.leased_slices() if header.leases else ():
            for lease_id, key in attachments:
                lessor.attach(lease_id, key)
            yield
        try:
            self.auth.restore(header.auth, self.now)
        except (DecodeError, KeyError, TypeError, ValueError) as error:
            raise DataDirError(f"{name}: invalid auth data in the snapshot: {error!r}") from error
        self.membership = header.membership
        self.conf_state = header.conf_state
        self.applied_index = header.index
        self.restored_index = header.index
        self.applied_term = header.term
        self.space = header.space
        self.is_bump_pending = header.is_bump_pending
        self._alarms = dict.fromkeys(header.alarms)
        self._alarms_changed()
        self.store.adopt(store)
        self.lessor.adopt(lessor)
        self.watchable.adopted()
        self.on_auth_changed()
        for listener in self.settings_listeners:
            listener()
        unfinished = self.store.resume_compaction()
        if unfinished is not None:
            self._add_job(unfinished)


def _void(change: ConfChange) -> ConfChange:
    """Return a no-op change of the same length, using the id 0, which no member has."""
    return replace(change, changes=tuple(single._replace(node_id=0) for single in change.changes))


def _described(change: ConfChange) -> str:
    return ", ".join(f"{single.type.name.lower()} {single.node_id:x}" for single in change.changes)


def _unknown_kind(kind: int, index: int | None = None) -> DataDirError:
    what = "a forwarded entry" if index is None else f"entry {index}"
    return DataDirError(
        f"{what} is of kind {kind}, which this version does not support: it was written by a newer version"
    )
