"""The protocol's ``.proto`` files and the modules generated from them.

Regenerate with ``make proto``. A test fails if the committed modules are stale.

Start with ``rpc.proto``.
"""
