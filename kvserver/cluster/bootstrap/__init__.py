"""Bootstrapping a cluster or joining one: the formation protocol, join tokens and local cluster state.

Start with ``formation.py``.
"""
