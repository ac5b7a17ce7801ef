"""Random requests and log entries on so few keys that they often conflict."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import product
from random import Random
from typing import TypeVar

from kvserver.auth.changes import CHANGES
from kvserver.errors import KvError
from kvserver.mvcc.txn import Txn, check_txn
from kvserver.node.core import log_records
from kvserver.node.core.state_machine import StateMachine
from kvserver.proto import rpc_pb2 as pb
from kvserver.proto.auth_pb2 import Permission
from kvserver.version import PEER_VERSION, cluster_version_of

T = TypeVar("T")

KEYS = [bytes([letter, digit]) for letter in b"abc" for digit in b"012345"]
LEASE_IDS = (1, 48, -5, 2**63 - 1, -(2**63))
PREFIXES = [{"key": bytes([letter]), "range_end": bytes([letter + 1])} for letter in b"abc"]
USERS = ("app", "other")
"""The users without the role ``root``. Each starts with a role of its own name."""


class Dice(Random):
    """A random number generator with weighted decisions."""

    def chance(self, probability: float) -> bool:
        """Return True with this probability."""
        return self.random() < probability

    def call_one(self, weights: dict[Callable[[], T], float]) -> T:
        """Call one of the functions, chosen by weight."""
        [function] = self.choices(list(weights), list(weights.values()))
        return function()


class Workload:
    """Generates requests that fit the current state of the reference ``machine``."""

    def __init__(self, dice: Dice, machine: StateMachine) -> None:
        self._dice = dice
        self._machine = machine
        self._has_users = dice.chance(1 / 3)
        self._range_ends = KEYS + [b"\0"] * 9 if dice.chance(1 / 4) else KEYS

    def first_entries(self) -> Iterator[bytes]:
        """Yield the entries that set the data format and, in some runs, enable authentication."""
        yield log_records.FORMAT_VERSION + cluster_version_of(PEER_VERSION).encode()
        if self._has_users:
            for name in ("root", *USERS):
                yield _auth_change("UserAdd", name=name)
                yield _auth_change("RoleAdd", name=name)
                yield _auth_change("UserGrantRole", user=name, role=name)
            for role, span in product(USERS, PREFIXES):
                permission = Permission(permType=Permission.READWRITE, **span)
                yield _auth_change("RoleGrantPermission", name=role, perm=permission)
            yield _auth_change("AuthEnable")

    def entry(self) -> bytes:
        """Return the data of the next entry, which the state machine may reject."""
        dice = self._dice
        data = dice.call_one(
            {
                self._put_entry: 42,
                self._txn_entry: 30,
                self._delete_entry: 6,
                self._grant_entry: 6,
                self._revoke_entry: 3,
                self._checkpoint_entry: 2,
                self._compact_entry: 7,
                self._permission_entry: 8 if self._has_users else 0,
            }
        )
        if self._has_users:
            auth_revision = self._machine.auth.revision - (1 if dice.chance(0.03) else 0)
            data = log_records.encode_name(dice.choice(["root", "root", *USERS]), auth_revision) + data
        if dice.chance(0.3):
            data = log_records.FORWARDED.ljust(log_records.FORWARDED_BYTES, b"\0") + data
        return data

    def key_range(self) -> dict[str, bytes]:
        """Return the fields that select a key, a prefix, or an arbitrary range, which may be inverted."""
        dice = self._dice
        if dice.chance(0.4):
            key, end = dice.choice([(b"a", b"b"), (b"b", b"c"), (b"a", b"d")])
        else:
            key = dice.choice(KEYS)
            end = dice.choice(self._range_ends) if dice.chance(1 / 3) else b""
        return {"key": key, "range_end": end}

    def read(self, revision: int) -> pb.RangeRequest:
        """Return a read for a store at this revision."""
        dice = self._dice
        request = pb.RangeRequest(**self.key_range(), limit=dice.choice([0, 1, 2, 5]))
        if dice.chance(0.2):
            request.revision = max(1, revision + dice.randint(-12, 1))
        if dice.chance(0.6):
            request.sort_target = dice.choice([request.KEY, request.CREATE, request.MOD])
            request.sort_order = dice.choice([request.ASCEND, request.DESCEND])
        for field in ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"):
            if dice.chance(0.15):
                setattr(request, field, max(1, revision - dice.randint(0, 15)))
        return request

    def _put(self) -> pb.PutRequest:
        dice = self._dice
        request = pb.PutRequest(key=dice.choice(KEYS), prev_kv=dice.chance(0.1))
        if dice.chance(0.04):
            request.ignore_value = True
        else:
            request.value = dice.randbytes(dice.choice([0, 1, 1, 3, 130]))
        if dice.chance(0.04):
            request.ignore_lease = True
        elif dice.chance(0.7 if self._has_users else 0.3):
            granted = self._machine.lessor.leases() or [0]
            request.lease = dice.choice(LEASE_IDS if dice.chance(0.1) else granted)
        return request

    def _delete(self) -> pb.DeleteRangeRequest:
        return pb.DeleteRangeRequest(**self.key_range(), prev_kv=self._dice.chance(0.3))

    def _txn(self, depth: int = 0) -> pb.TxnRequest:
        dice = self._dice
        revision = self._machine.store.revision
        operations = {
            lambda: pb.RequestOp(request_put=self._put()): 60,
            lambda: pb.RequestOp(request_delete_range=self._delete()): 10,
            lambda: pb.RequestOp(request_range=self.read(revision)): 17,
            lambda: pb.RequestOp(request_txn=self._txn(depth + 1)): 13 if depth < 2 else 0,
        }
        request = pb.TxnRequest(
            success=[dice.call_one(operations) for _ in range(dice.randint(0, 6 - 2 * depth))],
            failure=[dice.call_one(operations) for _ in range(dice.randint(0, 3))],
        )
        for _ in range(dice.randint(0, 2)):
            request.compare.add(
                **self.key_range(),
                target=pb.Compare.MOD,
                result=dice.choice(pb.Compare.CompareResult.values()),
                mod_revision=dice.choice([0, max(0, revision - 5)]),
            )
        return request

    def _put_entry(self) -> bytes:
        kind = self._dice.choice(log_records.PUT_BY_TIER) if self._dice.chance(0.3) else log_records.PUT
        return kind + self._put().SerializeToString()

    def _txn_entry(self) -> bytes:
        kind = self._dice.choice(log_records.TXN_BY_TIER) if self._dice.chance(0.3) else log_records.TXN
        request = self._txn()
        while not _reaches_the_log(Txn(request)):
            request = self._txn()
        return kind + request.SerializeToString()

    def _delete_entry(self) -> bytes:
        return log_records.DELETE_RANGE + self._delete().SerializeToString()

    def _grant_entry(self) -> bytes:
        request = pb.LeaseGrantRequest(ID=self._dice.choice(LEASE_IDS), TTL=99)
        return log_records.LEASE_GRANT + request.SerializeToString()

    def _revoke_entry(self) -> bytes:
        return log_records.LEASE_REVOKE + pb.LeaseRevokeRequest(ID=self._dice.choice(LEASE_IDS)).SerializeToString()

    def _checkpoint_entry(self) -> bytes:
        checkpoint = (self._dice.choice(LEASE_IDS), self._dice.choice([0, 70]))
        return log_records.LEASE_CHECKPOINT + log_records.encode_checkpoints([checkpoint])

    def _compact_entry(self) -> bytes:
        revision = max(1, self._machine.store.revision - self._dice.choice([0, 0, 1, 3, 10]))
        return log_records.COMPACT + pb.CompactionRequest(revision=revision).SerializeToString()

    def _permission_entry(self) -> bytes:
        dice = self._dice
        user, role = dice.choices(USERS, k=2)
        span = dice.choice(PREFIXES) if dice.chance(0.7) else self.key_range()
        permission = Permission(permType=dice.choice([*Permission.Type.values(), Permission.READWRITE]), **span)
        return dice.call_one(
            {
                lambda: _auth_change("RoleGrantPermission", name=role, perm=permission): 6,
                lambda: _auth_change("RoleRevokePermission", role=role, **span): 3,
                lambda: _auth_change("UserGrantRole", user=user, role=role): 2,
                lambda: _auth_change("UserRevokeRole", name=user, role=role): 1,
            }
        )


def _auth_change(rpc: str, **fields: object) -> bytes:
    change = CHANGES[rpc]
    return log_records.AUTH_CHANGE + bytes([change.number]) + change.request(**fields).SerializeToString()


def _reaches_the_log(txn: Txn) -> bool:
    try:
        check_txn(txn)
    except KvError:
        return False
    return not txn.is_read_only
