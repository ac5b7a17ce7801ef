"""Applies one random log by different paths, and checks that the replicas never diverge.

The state machine has several ways to reach a state, and normally uses some of them only for large data. The campaign
shrinks the slice sizes and thresholds (``small_limits.py``), so that 18 keys are enough to take those paths.

1. ``workload.py`` generates puts, deletes, nested txns, leases, compactions and changes of permissions.
2. A reference state machine finishes each entry before it does anything else, and records the result (``history.py``).
3. Two replicas apply the same log, with and without a waiting client (``replica.py``). Between any two slices of their
   work they may lag, save a snapshot, install the other's snapshot, or restart and replay the log. Meanwhile they serve
   reads, hashes, backups and watchers, whose streams are sometimes full (``watchers.py``). They also authorize
   renewals, so each has its own cache of permission checks. The reference has no such cache.

After each entry, a replica's state and response must equal the reference's. Each read, event and restored backup must
match the recorded history. A bug that gives a write the same wrong effect on every path is out of scope: the
comparisons with etcd in ``tests/compatibility/differential`` look for those.

A seed always produces the same run. ``--planted`` inserts a known bug (``planted.py``), which the campaign must find.
"""
