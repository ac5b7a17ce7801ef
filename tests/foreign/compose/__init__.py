"""``python -m tests.foreign.compose``: the ``Containerfile`` and the compose file on a real Docker engine."""
