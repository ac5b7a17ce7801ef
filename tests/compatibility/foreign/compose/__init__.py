"""Runs the ``Containerfile`` and the Compose files on a real Docker engine."""
