"""``make campaign NAME=fuzz``: coverage-guided fuzzing of the server's own parsers.

A target takes any bytes. It returns if the parser has accepted them or rejected them with its documented error, and
raises otherwise. ``__main__`` runs the targets under atheris, and ``test_fuzz`` on seeded mutations without it.
"""
