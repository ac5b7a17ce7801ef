"""The changes that operators make through ``kvctl`` and the console. What they only read is in ``inventory``.

Start with ``jobs.py``.
"""
