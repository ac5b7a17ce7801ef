"""Helpers for the ``config`` commands in :mod:`recipes.ctl.admin.config` that write a configuration.

Start with ``changes.py``.
"""
