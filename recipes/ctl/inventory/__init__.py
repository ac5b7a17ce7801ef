"""Read-only views of what the recipes store, for ``kvctl`` and the console.

There is one module per recipe. Its functions take a client in the application's namespace and use the recipe's own key
layout and record formats. Anything that writes belongs in :mod:`recipes.ctl.operations`.

Start with ``catalog.py``.
"""
