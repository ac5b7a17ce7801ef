"""Internal building blocks shared by several recipes, built on the client and sessions.

``mirror`` follows a prefix, ``leases`` has the keys that end with a lease, ``handlers`` runs the application's
functions, and ``blocking`` serves callers on threads. Code that only one recipe needs belongs to that recipe.
Start with ``problems.py``.
"""
