"""Counts and reports the messages that retention deleted before a group had handled them.

Start with ``loss_report.py``.
"""
