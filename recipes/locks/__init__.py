"""Distributed locks with fencing tokens: mutex, read-write lock, semaphore, multi-lock and leader election.

All of them wait in the same kind of queue of leased keys. ``wait_rules`` says whose turn it is.
Start with ``acquirable.py``, whose ``acquire`` shows the algorithm.
"""
