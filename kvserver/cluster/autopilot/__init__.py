"""Self-healing: the leader admits, promotes and replaces members.

Start with ``policy.py``.
"""
