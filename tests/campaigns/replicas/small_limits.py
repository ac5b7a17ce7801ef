"""Shrinks the server's slice sizes and thresholds for the rest of this process's life."""

from __future__ import annotations

import sys
from importlib import import_module

# Modules copy these constants when they are imported, so each module comes before those that import from it.
_LIMITS = {
    "kvserver.limits": {
        "APPLY_KEYS_AT_ONCE": 5,
        "CREATE_ORDER_CHANGES_MAX": 30,
        "LEASE_KEYS_UNCACHED_MAX": 1,
        "LEASE_LIST_SLICE": 2,
        "MOD_ORDER_BYTES_PER_KEY": 5000,
        "MVCC_COMPACTION_SLICE_RECORDS": 2,
        "MVCC_HASH_SLICE_RECORDS": 3,
        "MVCC_SLICE_RECORDS": 3,
        "MVCC_SNAPSHOT_BLOCK_BYTES": 90,
        "TXN_BYTES_AT_ONCE": 40,
        "TXN_BYTES_COUNTED_MAX": 150,
        "WATCH_CHECKED_KEYS_MAX": 6,
        "WATCH_FLUSH_MATCHES_MAX": 5,
        "WATCH_RESPONSE_BYTES_MAX": 120,
        "WATCH_STEP_COST": 16,
        "WATCH_SYNC_MATCHES": 9,
        "WATCH_SYNC_WATCHERS": 2,
    },
    "kvserver.mvcc.revision_log": {"CHUNK_ENTRIES": 6, "LONG_ENTRY": 3},
    "kvserver.mvcc.store": {"CHUNK_ENTRIES": 6},
    "kvserver.mvcc.replay": {"CHUNK_ENTRIES": 6},
    "kvserver.mvcc.compaction": {"REMOVAL_BATCH_RECORDS": 4, "TRIM_BATCH_KEYS": 4},
    "kvserver.mvcc.events": {"FEW_RECORDS": 2},
    "kvserver.mvcc.watch": {"FEW_RECORDS": 2},
    "kvserver.mvcc.mod_order": {"_SAMPLE_KEYS": 2},
}


def shrink_limits() -> None:
    """Set the small limits. Call this before the store is imported."""
    assert "kvserver.mvcc" not in sys.modules, "the store has already copied the normal limits"
    for module_name, values in _LIMITS.items():
        module = import_module(module_name)
        for name, value in values.items():
            assert hasattr(module, name), f"{module_name}.{name} no longer exists"
            setattr(module, name, value)
