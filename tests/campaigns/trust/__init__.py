"""Runs the campaigns of ``docs/trust.md``, and writes its table from their output."""
