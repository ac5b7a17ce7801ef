"""``kvctl``: a CLI with etcdctl's commands, flags, output and exit codes, so that existing scripts keep working.

``cli`` is the entry point, ``command_tree`` declares commands and flags, and ``core`` is the framework. Commands are in
``etcdctl`` (compatible commands), ``admin`` (inspect and manage recipes) and ``sidecar`` (for other programs).
``console`` is the web console. The console and the commands read through ``inventory``, and write through
``operations``. No recipe imports this package.

Startup time matters, so nothing here imports an event loop, and command modules are imported lazily.
``tests/recipes/ctl`` compares the output with that of etcdctl 3.7.4.

Start with ``command_tree.py``.
"""
