"""How the inventory reads keys: in batches, by name or by folder, and within the permissions of a role.

Start with ``scanning.py``.
"""
