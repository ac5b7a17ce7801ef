"""Limits the size of backlogs: the messages of topics, the jobs of queues, and dead letters.

Start with ``decision.py``.
"""
