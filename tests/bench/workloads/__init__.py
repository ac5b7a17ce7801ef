"""Locks, queues and lists as programs use them: on one member and three, beside genuine etcd, redis-py and Dramatiq."""
