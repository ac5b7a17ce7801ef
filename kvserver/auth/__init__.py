"""Role-based access control: users, roles and permissions. Sans-I/O: no event loop, clock or files.

================  ==================================================================================================
``store``         the replicated state (users, roles, auth revision) and the permission checks
``tokens``        login tokens
``changes``       the log entries that modify the store, and their response types
``requests``      the permissions that KV and lease requests require
``policies``      the access policy of each RPC
================  ==================================================================================================

This package sees only password hashes and token digests, never a password or a token.

Start with ``store.py``.
"""
