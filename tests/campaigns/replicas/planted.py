"""Known bugs, each on a different path, which the campaign must find."""

from __future__ import annotations

from unittest.mock import patch

BUGS = {
    "follower-skips-txns": patch("kvserver.mvcc.txn_pruning._Pruner.follow", lambda path, request: None),
    "snapshot-detaches-keys": patch("kvserver.mvcc.Store.leased_slices", lambda store: iter(())),
    "backup-sorts-leases-by-id": patch("kvserver.node.core.backup_stream.lease_key", lambda row: row[0]),
    "lease-check-skips-new-keys": patch("kvserver.lease.lessor.Lease.newest_keys", lambda lease, _: [min(lease.keys)]),
    "lease-cache-outlives-a-revocation": patch(
        "kvserver.auth.store.AuthStore._changed", lambda store: store._access_added(store.users())
    ),
    "watchers-miss-a-snapshot": patch("kvserver.mvcc.WatchableStore.adopted", lambda watchable: None),
}
