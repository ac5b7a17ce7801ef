"""What operators use: ``kvctl`` and the web console. No recipe imports this package.

``ctl`` and ``console`` are the two front ends. Both read through ``inventory``, and write through ``operations``.
Start with ``ctl/tree.py``, which declares the commands.
"""
