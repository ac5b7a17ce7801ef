"""The last part of the reserve and the overdraft: failures cannot use them up, whichever release a worker runs."""

from __future__ import annotations

from itertools import count

import pytest

from kvserver import limits
from kvserver.proto import rpc_pb2 as pb
from tests.kvserver.node.quotas import QUOTA, accepts, delete_op, member, put_op
from tests.kvserver.node.shell import Shell, put, txn

pytestmark = pytest.mark.slow

SESSION, RETENTION = 1, 2
ITEM = bytes(50)
RECORD = bytes(40)


def claimed_on_a_full_store(share: float, version: str = "3.7.0+5") -> tuple[Shell, pb.Compare]:
    """Return a member whose live data takes ``share`` of the quota, and the guard of a claim on ``ready``."""
    shell = member(cluster_version=version)
    for lease in (SESSION, RETENTION):
        assert accepts(shell, pb.LeaseGrantRequest(ID=lease, TTL=600))
    assert accepts(shell, txn(put_op(b"ready", ITEM), put_op(b"offsets", b"")))
    assert accepts(shell, txn(put_op(b"claim", bytes(100), SESSION), put_op(b"tries", RECORD)))
    guard = pb.Compare(key=b"claim", target=pb.Compare.CREATE, create_revision=shell.machine.store.revision)
    missing = int((share - shell.engine.space.usage().live) * QUOTA)
    # `shell.do` bypasses the admission check, so this put can exceed the quota.
    shell.do(put(b"ballast", bytes(missing)))
    shell.ticks(3)
    return shell, guard


END = [delete_op(b"claim"), delete_op(b"ready")]
ACK = [*END, delete_op(b"tries")]


@pytest.mark.parametrize(
    ("operations", "is_guarded", "highest_share"),
    [
        pytest.param([*END, put_op(b"later", ITEM), put_op(b"tries", bytes(200))], True, 0.92, id="an error text"),
        pytest.param([*END, put_op(b"later", ITEM), put_op(b"tries", b"1")], True, 0.92, id="a record that stays"),
        pytest.param(
            [*END, put_op(b"dead", ITEM, RETENTION), put_op(b"tries", RECORD, RETENTION)], True, 0.92, id="a leased one"
        ),
        pytest.param([delete_op(b"claim"), put_op(b"tries", b"1")], True, 0.92, id="an immediate retry"),
        pytest.param([*ACK, put_op(b"later", ITEM)], True, 1.01, id="a failure without a record"),
        pytest.param([*ACK, put_op(b"result", bytes(2000))], True, 0.97, id="a result larger than its item"),
        pytest.param([*ACK, put_op(b"result", b"ok")], True, 1.01, id="a small result"),
        pytest.param(
            [*ACK, put_op(b"c/2", lease=SESSION), put_op(b"t/2", bytes(100))], True, 1.01, id="an ack and a claim"
        ),
        pytest.param([put_op(b"c/2", lease=SESSION), put_op(b"t/2")], False, 1.01, id="a claim"),
        pytest.param([put_op(b"offsets", bytes(1000))], True, 1.01, id="a guarded update"),
        pytest.param([put_op(b"offsets", bytes(1000))], False, 0.97, id="an update"),
        pytest.param([put_op(b"offsets", b"12345")], False, 1.01, id="a counter"),
    ],
)
@pytest.mark.parametrize("share", [0.92, 0.97, 1.01])
def test_nearly_full_store_admits_each_kind_of_txn_only_up_to_its_own_usage_threshold(
    operations: list[pb.RequestOp], is_guarded: bool, highest_share: float, share: float
) -> None:
    shell, guard = claimed_on_a_full_store(share)
    message = pb.TxnRequest(compare=[guard] if is_guarded else [], success=operations)
    assert accepts(shell, message) == (share <= highest_share)
    # Replaying the log must give the same state, even if the member restarts with a larger quota.
    restarted = shell.after_crash(quota_bytes=1 << 30)
    assert restarted.machine.store.hash_kv() == shell.machine.store.hash_kv()


def test_full_store_caps_new_keys_per_lease_so_that_another_lease_can_still_take_a_lock() -> None:
    shell, _ = claimed_on_a_full_store(1.0)
    next(n for n in count() if not accepts(shell, txn(put_op(b"c/%d" % n, lease=SESSION), put_op(b"t/%d" % n))))
    assert shell.machine.lessor.key_count(SESSION) == limits.OVERDRAFT_LEASE_KEYS
    assert accepts(shell, pb.LeaseGrantRequest(ID=3, TTL=10))
    assert accepts(shell, pb.PutRequest(key=b"lock", lease=3))


def test_lease_grants_on_a_full_store_are_rejected_from_five_percent_above_the_quota() -> None:
    shell, _ = claimed_on_a_full_store(1.04)
    assert not accepts(shell, put(b"offsets", bytes(100)))
    next(n for n in count(10) if not accepts(shell, pb.LeaseGrantRequest(ID=n, TTL=60)))
    assert shell.engine.space.usage().live == pytest.approx(1.05, abs=0.001)


@pytest.mark.parametrize(("share", "admitted"), [(0.97, True), (1.01, False)])
def test_cluster_on_an_older_data_format_admits_no_txn_or_lease_grant_above_the_quota(
    share: float, admitted: bool
) -> None:
    shell, guard = claimed_on_a_full_store(share, "3.7.0+4")
    assert accepts(shell, pb.TxnRequest(compare=[guard], success=[*END, put_op(b"tries", bytes(200))])) == admitted
    assert accepts(shell, pb.LeaseGrantRequest(ID=3, TTL=10)) == admitted
