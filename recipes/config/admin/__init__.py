"""What only ``kvctl`` and the console need of a configuration.

Start with ``command_store.py``.
"""
