"""The way in and out: etcd's own database files, read and written.

Such a file is what ``etcdctl snapshot save`` saves, and what lies in an etcd data directory as ``member/snap/db``. The
layout of its pages is in ``pages``, what etcd keeps in which bucket in ``history`` and ``buckets``. Both ways are
streams: neither the file nor a copy of the store is ever in memory as a whole.

What must not live here: the node, its log and its data directory.
"""
