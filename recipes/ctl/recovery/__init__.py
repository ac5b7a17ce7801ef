"""Recovery commands: show what has changed, and restore keys.

Start with ``undelete.py``.
"""
