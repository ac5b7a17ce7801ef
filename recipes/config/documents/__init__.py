"""Stored documents: their syntax, merging, history and rollouts.

Start with ``document.py``.
"""
