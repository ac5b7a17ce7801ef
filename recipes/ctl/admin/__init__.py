"""Commands that inspect and manage recipe state.

Start with ``declarations.py``.
"""
