"""Runs the application's handlers for queues, consumer groups and cron jobs: slots, attempts and retries.

Start with ``dispatcher.py``.
"""
