"""Reading and writing etcd's bbolt database files, for backup, restore and migration.

This is the format of ``etcdctl snapshot save`` and of ``member/snap/db`` in an etcd data directory. ``pages`` defines
the page layout; ``history`` and ``buckets`` define etcd's schema. Both directions are streamed: neither the whole file
nor a copy of the store is ever held in memory.

This package must not depend on the node, its log or its data directory.

Start with ``buckets.py``.
"""
