"""Parts of the ``config`` commands in :mod:`recipes.ctl.admin.config`.

Start with ``changes.py``.
"""
