"""Restores deleted or overwritten keys, for ``kvctl undelete`` and the console.

``lost_keys`` searches the history, ``revision_times`` maps a time to a revision, ``plan`` decides what to restore, and
``writer`` writes it. ``recipe_keys`` classifies the keys of recipes. Keys are absolute: the client's namespace is
ignored.

Start with ``plan.py``.
"""
