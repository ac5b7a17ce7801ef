"""Parts of the ``config`` commands in :mod:`recipes._tools.ctl.admin.config`.

Start with ``changes.py``.
"""
