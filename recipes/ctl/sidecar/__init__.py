"""Sidecar commands, which make the recipes available to programs in any language.

Start with ``declarations.py``.
"""
