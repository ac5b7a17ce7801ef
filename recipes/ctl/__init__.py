"""``kvctl``: etcdctl's commands, flags, outputs and exit codes, for scripts that parse them.

``cli`` is the entry, and ``tree`` declares commands and flags. ``core`` is the machinery. The commands are in
``etcdctl`` (those of the original), ``admin`` (show and tend what recipes keep) and ``sidecar`` (for other programs).

A command line tool is started often and lives shortly, so nothing here imports an event loop, and a command's module is
imported only when it runs. Texts are compared with the genuine etcdctl 3.7.4 by ``tests/ctl``.
"""
