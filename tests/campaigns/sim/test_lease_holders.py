"""The judge of leases finds one that ended too early, and only that."""

from __future__ import annotations

import pytest

from tests.campaigns.faults.checker import Event, HistoryError, KeyValue
from tests.campaigns.sim.lease_holders import Lease, check_leases

pytestmark = pytest.mark.slow

LOG = [Event(b"lock", 2, KeyValue(b"lock", b"h", 2, 2, 1, 7)), Event(b"lock", 3, None)]


@pytest.mark.parametrize(
    ("ended", "rate_max", "jumps", "let_go", "fine"),
    [
        (13.1, 1.0, [], 99.0, True),
        (12.9, 1.0, [], 99.0, False),
        (12.9, 2.0, [], 99.0, True),  # The leader's clock ran at double speed.
        (11.4, 2.0, [], 99.0, False),
        (10.5, 1.0, [10.2], 99.0, True),  # A clock jumped after the renewal.
        (10.5, 1.0, [9.0], 99.0, False),  # A clock jumped, but before the renewal.
        (10.5, 1.0, [], 10.4, True),  # The holder revoked the lease.
    ],
)
def test_lease_checker_flags_only_leases_that_expire_early(
    ended: float, rate_max: float, jumps: list[float], let_go: float, fine: bool
) -> None:
    leases = {7: Lease(7, ttl=3, renewed=10.0, let_go=let_go)}
    if fine:
        check_leases(LOG, {2: 9.0, 3: ended}, leases, rate_max, jumps)
    else:
        with pytest.raises(HistoryError):
            check_leases(LOG, {2: 9.0, 3: ended}, leases, rate_max, jumps)
