"""Finds the secrets of a configuration, and keeps them out of the store, of logs and of what tools show.

Two related modules are in other packages, because they need the loader: :mod:`recipes.config.reading.rotation` accepts
changed secret files, and :mod:`recipes.config.writing.secret_check` refuses a write that would store a secret.

Start with ``secret_fields.py``.
"""
