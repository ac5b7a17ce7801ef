"""The programs that developers run through ``make``: generators, the selection of tests, and the release check.

- ``proxies`` generates the blocking API in ``recipes/sync`` (``make proxies``).
- ``protobufs.py`` generates the modules in ``kvserver/proto`` (``make proto``).
- ``pages.py`` and ``messages.py`` generate parts of the manual from the code (``make pages``).
- ``bench_pages`` and ``sizing.py`` write measured figures into the manual.
- ``changed_tests`` runs the tests that execute a change (``make test-changed``).
- ``release_check`` runs and records all that a release requires (``make release-check``).
"""
