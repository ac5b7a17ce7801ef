"""Connects blocking code to the recipes: calls from threads, ``with`` blocks, interrupts and the owners of locks.

Start with ``blocking_call.py``.
"""
