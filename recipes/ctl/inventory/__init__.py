"""Read-only views of what the recipes store, for ``kvctl`` and the console.

Each recipe has a module or a package. Its functions take a client in the application's namespace and use the recipe's
key layout and record formats. Anything that writes belongs in :mod:`recipes.ctl.operations`.

Start with ``catalog.py``.
"""
