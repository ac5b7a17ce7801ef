"""Internal helpers shared by the client and the recipes. Nothing here depends on a client.

Start with ``lifecycle.py``.
"""
