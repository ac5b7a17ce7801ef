"""Locks, queues and lists in real programs, on one and three members, compared with etcd, redis-py and Dramatiq."""
