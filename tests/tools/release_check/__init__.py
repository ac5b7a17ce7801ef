"""Runs the checks of a release, records their results, and writes them into the manual.

Read ``tests/campaigns/catalog.py`` first, which lists the steps.
"""
