"""What etcd keeps in its small buckets: everything beside the history.

===================  =======================================  ===============================================
bucket               key                                      value
===================  =======================================  ===============================================
``alarm``            an ``etcdserverpb.AlarmMember``          nothing
``auth``             ``authEnabled``, ``authRevision``        a byte, a number
``authUsers``        a user's name                            an ``authpb.User``
``authRoles``        a role's name                            an ``authpb.Role``
``cluster``          ``clusterVersion``                       text
``lease``            a lease's id                             a ``leasepb.Lease``: id, granted TTL, what is left
``members``          a member's id, hexadecimal               JSON
``members_removed``  the same                                 ``removed``
``meta``             ``consistent_index``, ``term``,          numbers; where in the Raft log the state belongs
                     ``confState``,                           JSON
                     ``storageVersion``,                      text; which etcd can read the file
                     ``scheduledCompactRev``,                 revisions as in the bucket ``key``: what was
                     ``finishedCompactRev``                   compacted, and what of that is removed
===================  =======================================  ===============================================

Numbers are big-endian, 8 bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import orjson
from google.protobuf.message import DecodeError

from kvserver.auth.store import AuthState
from kvserver.bbolt.pages import DatabaseError
from kvserver.bbolt.writer import Bucket, ItemsBucket
from kvserver.proto.auth_pb2 import Role, User
from kvserver.proto.lease_pb2 import Lease
from kvserver.proto.rpc_pb2 import AlarmMember, Member

STORAGE_VERSION = "3.6.0"
"""What the files say that are written here. etcd 3.6 and 3.7 open them. Had they a version that the reading etcd does
not know, ``etcdutl snapshot restore`` would succeed, and the server would not start."""

NEWEST_READABLE = (3, 7)

ABSENT_REVISION = -1
"""The revision of a compaction that never was."""


NO_USERS = AuthState(False, 1, [], [])
"""What a new cluster has."""


@dataclass(frozen=True, slots=True)
class Surroundings:
    """What a database holds beside the history.

    Attributes:
        index: the Raft index that the state belongs to.
        term: its term.
        compact_revision: below it no history can be read.
        removed_revision: the compact revision for which everything needless is removed.
        leases: id, granted TTL and, if it has a checkpoint, the remaining seconds; in order of the ids.
        alarms: those that are on.
        members: the cluster's members.
        removed_members: ids that never come back.
        users: users and roles.
    """

    index: int
    term: int
    compact_revision: int = ABSENT_REVISION
    removed_revision: int = ABSENT_REVISION
    leases: Iterable[tuple[int, ...]] = ()
    alarms: Sequence[AlarmMember] = ()
    members: Sequence[Member] = ()
    removed_members: Sequence[int] = ()
    users: AuthState = NO_USERS


def buckets_of(state: Surroundings, history: Bucket) -> list[Bucket]:
    """Return all buckets of a database, in order.

    Args:
        state: what goes into the small ones.
        history: the bucket ``key``.
    """
    auth = [(b"authRevision", _number(state.users.revision))]
    if state.users.enabled:
        auth.insert(0, (b"authEnabled", b"\x01"))
    return [
        ItemsBucket(b"alarm", sorted((alarm.SerializeToString(), b"") for alarm in state.alarms)),
        ItemsBucket(b"auth", auth),
        ItemsBucket(b"authRoles", sorted((role.name, role.SerializeToString()) for role in state.users.roles)),
        ItemsBucket(b"authUsers", sorted((user.name, user.SerializeToString()) for user in state.users.users)),
        ItemsBucket(b"cluster", [(b"clusterVersion", STORAGE_VERSION.encode())]),
        history,
        ItemsBucket(b"lease", _LeaseItems(state.leases)),
        ItemsBucket(b"members", sorted((f"{member.ID:x}".encode(), _member(member)) for member in state.members)),
        ItemsBucket(b"members_removed", sorted((f"{gone:x}".encode(), b"removed") for gone in state.removed_members)),
        ItemsBucket(b"meta", _meta(state)),
    ]


class _LeaseItems:
    """The items of the leases, made anew at each walk: there may be a million."""

    def __init__(self, leases: Iterable[tuple[int, ...]]) -> None:
        self._leases = leases

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        for lease_id, ttl, *checkpoint in self._leases:
            lease = Lease(ID=lease_id, TTL=ttl, RemainingTTL=checkpoint[0] if checkpoint else 0)
            yield _number(lease_id), lease.SerializeToString()


def _number(value: int) -> bytes:
    return value.to_bytes(8, "big")


def _revision(value: int) -> bytes:
    return _number(value) + b"_" + _number(0)


def _member(member: Member) -> bytes:
    """Return a member as etcd writes it."""
    fields = {
        "id": member.ID,
        "peerURLs": list(member.peerURLs),
        "isLearner": member.isLearner,
        "name": member.name,
        "clientURLs": list(member.clientURLs),
    }
    return orjson.dumps({name: value for name, value in fields.items() if value})


def _meta(state: Surroundings) -> list[tuple[bytes, bytes]]:
    voters = sorted(member.ID for member in state.members if not member.isLearner)
    learners = sorted(member.ID for member in state.members if member.isLearner)
    configuration = {"voters": voters, **({"learners": learners} if learners else {}), "auto_leave": False}
    items = [(b"confState", orjson.dumps(configuration)), (b"consistent_index", _number(state.index))]
    if state.removed_revision != ABSENT_REVISION:
        items.append((b"finishedCompactRev", _revision(state.removed_revision)))
    if state.compact_revision != ABSENT_REVISION:
        items.append((b"scheduledCompactRev", _revision(state.compact_revision)))
    return [*items, (b"storageVersion", STORAGE_VERSION.encode()), (b"term", _number(state.term))]


def read_surroundings(items: Callable[[bytes], Iterable[tuple[bytes, bytes]]], name: str) -> Surroundings:
    """Read the small buckets.

    Args:
        items: returns those of a bucket, none if there is no such bucket.
        name: the file's, for errors.

    Raises:
        DatabaseError: of a newer version, or not what etcd writes.
    """
    bucket = "meta"

    def read(wanted: str) -> Iterable[tuple[bytes, bytes]]:
        nonlocal bucket
        bucket = wanted
        return items(wanted.encode())

    try:
        meta = dict(read("meta"))
        _check_version(meta.get(b"storageVersion", b"").decode(), name)
        removed = _read_revision(meta, b"finishedCompactRev")
        auth = dict(read("auth"))
        return Surroundings(
            index=_read_number(meta.get(b"consistent_index", bytes(8))),
            term=_read_number(meta.get(b"term", bytes(8))),
            compact_revision=max(removed, _read_revision(meta, b"scheduledCompactRev")),
            removed_revision=removed,
            leases=[_read_lease(key, value) for key, value in read("lease")],
            alarms=[AlarmMember.FromString(key) for key, _ in read("alarm")],
            members=[_read_member(value) for _, value in read("members")],
            removed_members=[int(key, 16) for key, _ in read("members_removed")],
            users=AuthState(
                auth.get(b"authEnabled") == b"\x01",
                _read_number(auth.get(b"authRevision", _number(1))),
                [User.FromString(value) for _, value in read("authUsers")],
                [Role.FromString(value) for _, value in read("authRoles")],
            ),
        )
    except (DecodeError, KeyError, TypeError, ValueError) as error:
        raise DatabaseError(
            f"{name}: what stands in bucket {bucket} is not what etcd writes there: {error!r}"
        ) from error


def _check_version(version: str, name: str) -> None:
    """Refuse what a later etcd wrote; files of etcd 3.5 and before have no version."""
    if not version:
        return
    major, minor = map(int, version.split(".")[:2])
    if (major, minor) > NEWEST_READABLE:
        newest = ".".join(map(str, NEWEST_READABLE))
        raise DatabaseError(
            f"{name}: storage version {version}; this release reads up to {newest}: take the snapshot from a cluster "
            f"that was brought back to {newest} with 'downgrade', or use a newer kvserver"
        )


def _read_number(value: bytes) -> int:
    if len(value) != 8:
        raise ValueError(f"a number of {len(value)} bytes")
    return int.from_bytes(value, "big")


def _read_revision(meta: Mapping[bytes, bytes], name: bytes) -> int:
    value = meta.get(name)
    return ABSENT_REVISION if value is None else _read_number(value[:8])


def _read_lease(key: bytes, value: bytes) -> tuple[int, ...]:
    lease = Lease.FromString(value)
    if _read_number(key) != lease.ID:
        raise ValueError(f"lease {lease.ID:x} stands under the key {key.hex()}")
    return (lease.ID, lease.TTL, lease.RemainingTTL) if 0 < lease.RemainingTTL < lease.TTL else (lease.ID, lease.TTL)


def _read_member(value: bytes) -> Member:
    fields = orjson.loads(value)
    return Member(
        ID=fields["id"],
        name=fields.get("name", ""),
        peerURLs=fields["peerURLs"],
        clientURLs=fields.get("clientURLs") or (),
        isLearner=fields.get("isLearner", False),
    )
