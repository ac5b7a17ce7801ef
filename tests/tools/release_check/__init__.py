"""Runs the checks of a release, records their results, and writes them into the manual. Read ``catalog.py`` first."""
