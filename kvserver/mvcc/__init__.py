"""Multi-version key-value store: revisions, history, compaction, hashes, snapshots and watchers. Sans-I/O.

``Store`` holds the versions, ``requests`` and ``txn`` execute KV requests and return serialized responses, and
``WatchableStore`` notifies watchers. This package does not depend on Raft, storage or the node.

Start with ``store.py``.
"""

from kvserver.mvcc.ranges import RangeOptions as RangeOptions
from kvserver.mvcc.ranges import RangeResult as RangeResult
from kvserver.mvcc.snapshot import SnapshotFormatError as SnapshotFormatError
from kvserver.mvcc.store import Leases as Leases
from kvserver.mvcc.store import Store as Store
from kvserver.mvcc.watch import WatchableStore as WatchableStore
from kvserver.mvcc.watch import WatchError as WatchError
from kvserver.mvcc.watch import WatchSink as WatchSink
from kvserver.mvcc.watch import WatchStream as WatchStream
