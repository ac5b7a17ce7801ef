"""``kvctl plan``: what starting a service would change.

Each check only reads, and reaches its conclusion with the code that the start or the worker uses.

Start with ``checks.py``.
"""
