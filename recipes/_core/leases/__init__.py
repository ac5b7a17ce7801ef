"""Keys that end with a lease, and the sessions that provide those leases to the recipes.

Start with ``leased_key.py``.
"""
