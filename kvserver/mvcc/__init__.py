"""Multi-version key-value store: revisions, history, compaction, hashes, snapshots and watchers. Sans-I/O.

``Store`` holds the versions, ``requests`` and ``txn`` execute KV requests and return serialized responses, and
``WatchableStore`` notifies watchers. This package does not depend on Raft, storage or the node.

Start with ``store.py``.
"""

from kvserver.mvcc.ranges import RangeOptions, RangeResult
from kvserver.mvcc.snapshot import SnapshotFormatError
from kvserver.mvcc.store import Leases, Store
from kvserver.mvcc.watch import WatchableStore, WatchError, WatchSink, WatchStream

__all__ = [
    "Leases",
    "RangeOptions",
    "RangeResult",
    "SnapshotFormatError",
    "Store",
    "WatchError",
    "WatchSink",
    "WatchStream",
    "WatchableStore",
]
