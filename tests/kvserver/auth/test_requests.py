"""What each request needs: every part of a txn counts, on both branches and however deep."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvserver import errors
from kvserver.auth.requests import RequestChecks
from kvserver.auth.store import READ, WRITE, AuthStore, Identity
from kvserver.errors import KvError
from kvserver.lease import Lessor
from kvserver.mvcc.ranges import run
from kvserver.mvcc.txn import SLICE_OPERATIONS, Txn
from kvserver.proto import rpc_pb2 as pb
from kvserver.proto.auth_pb2 import Permission

BOTH, READABLE, WRITABLE, OTHER = b"both", b"r", b"w", b"x"


def new_checks() -> tuple[RequestChecks, Identity]:
    """Ann may read and write BOTH, only read READABLE, only write WRITABLE; leases 1 to 3 hold keys of these kinds."""
    lessor = Lessor()
    for lease, keys in ((1, [BOTH, WRITABLE]), (2, [BOTH, OTHER]), (3, []), (4, [READABLE])):
        lessor.grant(lease, 10)
        for key in keys:
            lessor.attach(lease, key)
    store = AuthStore(300)
    store.add_user("root", "")
    store.grant_role("root", "root")
    store.add_user("ann", "")
    for role, kind, keys in (("reads", READ, (BOTH, READABLE)), ("writes", WRITE, (BOTH, WRITABLE))):
        store.add_role(role)
        store.grant_role("ann", role)
        for key in keys:
            store.grant_permission(role, Permission(permType=kind, key=key))
    store.enable()
    return RequestChecks(store, lessor), Identity("ann", store.revision)


def permitted(action: Callable[[], None]) -> bool:
    try:
        action()
    except errors.PermissionDeniedError:
        return False
    return True


OPERATIONS = [
    (pb.RequestOp(request_range=pb.RangeRequest(key=READABLE)), True),
    (pb.RequestOp(request_range=pb.RangeRequest(key=WRITABLE)), False),
    (pb.RequestOp(request_put=pb.PutRequest(key=WRITABLE)), True),
    (pb.RequestOp(request_put=pb.PutRequest(key=READABLE)), False),
    (pb.RequestOp(request_put=pb.PutRequest(key=WRITABLE, prev_kv=True)), False),
    (pb.RequestOp(request_put=pb.PutRequest(key=BOTH, prev_kv=True)), True),
    (pb.RequestOp(request_put=pb.PutRequest(key=BOTH, lease=1)), True),
    (pb.RequestOp(request_put=pb.PutRequest(key=BOTH, lease=2)), False),
    (pb.RequestOp(request_put=pb.PutRequest(key=BOTH, lease=3)), True),
    (pb.RequestOp(request_put=pb.PutRequest(key=BOTH, lease=4)), False),
    (pb.RequestOp(request_put=pb.PutRequest(key=BOTH, lease=99)), True),
    (pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=WRITABLE)), True),
    (pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=WRITABLE, prev_kv=True)), False),
    (pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=WRITABLE, range_end=b"\0")), False),
    (pb.RequestOp(request_txn=pb.TxnRequest(compare=[pb.Compare(key=WRITABLE)])), False),
    (pb.RequestOp(request_txn=pb.TxnRequest(compare=[pb.Compare(key=READABLE)])), True),
]


@pytest.mark.parametrize(("operation", "expected"), OPERATIONS)
def test_operation_needs_the_same_permission_at_any_txn_depth(operation: pb.RequestOp, expected: bool) -> None:
    checks, ann = new_checks()
    nested = pb.TxnRequest(success=[operation])
    for _ in range(4):
        for branch in ("success", "failure"):
            txn = pb.TxnRequest(**{branch: [*([operation] if expected else []), pb.RequestOp(request_txn=nested)]})
            assert permitted(lambda txn=txn: checks.txn(ann, Txn(txn))) is expected  # type: ignore[misc]
            steps = checks.txn_slices(ann, Txn(txn))
            assert permitted(lambda steps=steps: run(steps)) is expected  # type: ignore[misc]
        nested = pb.TxnRequest(failure=[pb.RequestOp(request_txn=nested)])


def test_lease_access_needs_permission_on_every_attached_key() -> None:
    checks, ann = new_checks()
    assert [permitted(lambda lease=lease: checks.lease_write(ann, lease)) for lease in (1, 2, 3, 4)] == [  # type: ignore[misc]
        *(True, False, True, False)
    ]
    assert [permitted(lambda lease=lease: checks.lease_read(ann, lease)) for lease in (1, 2, 3, 4)] == [  # type: ignore[misc]
        *(False, False, True, True)
    ]
    assert not permitted(lambda: checks.all_leases(ann))
    root = Identity("root", ann.revision)
    checks.all_leases(root)
    checks.lease_write(root, 2)


def test_missing_user_and_stale_auth_revision_have_their_own_errors() -> None:
    checks, ann = new_checks()
    for who, error in ((None, errors.UserEmptyError), (Identity("ann", ann.revision - 1), errors.AuthOldRevisionError)):
        with pytest.raises(KvError) as caught:
            checks.range(who, pb.RangeRequest(key=READABLE))
        assert type(caught.value) is error
        with pytest.raises(KvError) as caught:
            checks.lease_write(who, 1)
        assert type(caught.value) is error


@pytest.mark.parametrize("is_upgraded", [True, False])
def test_lease_write_needs_permission_on_all_attached_keys_only_after_the_cluster_upgrade(is_upgraded: bool) -> None:
    store, lessor = new_checks()[0].store, Lessor()
    store.grant_permission("writes", Permission(permType=WRITE, key=b"m/", range_end=b"m0"))
    lessor.grant(1, 10)
    for key in (b"m/a", OTHER, b"m/b"):
        lessor.attach(1, key)
    checks = RequestChecks(store, lessor, lambda: is_upgraded)
    assert permitted(lambda: checks.lease_write(Identity("ann", store.revision), 1)) is not is_upgraded


def test_txn_permission_check_visits_each_lease_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    checks, ann = new_checks()
    checked: list[int] = []
    monkeypatch.setattr(checks, "lease_write", lambda _, lease: checked.append(lease))
    puts = [pb.RequestOp(request_put=pb.PutRequest(key=BOTH, lease=lease)) for lease in (1, 1, 3)]
    checks.txn(ann, Txn(pb.TxnRequest(success=puts[:1], failure=[pb.RequestOp(request_txn={"success": puts[1:]})])))
    assert checked == [1, 3]


@pytest.mark.parametrize("shape", ["compares", "operations", "small txns", "one large txn"])
def test_long_txn_is_checked_completely_and_in_full_slices(shape: str, monkeypatch: pytest.MonkeyPatch) -> None:
    count = 3 * SLICE_OPERATIONS
    reads = [{"request_range": {"key": READABLE}}]
    fields, expected = {
        "compares": ({"compare": [{"key": READABLE}] * count}, [SLICE_OPERATIONS] * 3),
        "operations": ({"success": reads * count}, [SLICE_OPERATIONS] * 3),
        # Each nested txn counts as an operation too.
        "small txns": ({"failure": [{"request_txn": {"success": reads}}] * count}, [SLICE_OPERATIONS // 2] * 6),
        "one large txn": ({"success": [{"request_txn": {"success": reads * count}}]}, [SLICE_OPERATIONS] * 3),
    }[shape]
    checks, ann = new_checks()
    slices: list[list[bytes]] = [[]]
    monkeypatch.setattr(checks.store, "check_range", lambda who, key, end: slices[-1].append(key))
    for _ in checks.txn_slices(ann, Txn(pb.TxnRequest(**fields))):
        slices.append([])
    assert [len(keys) for keys in slices if keys] == expected
