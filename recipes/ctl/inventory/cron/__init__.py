"""Cron jobs and stored schedules: their recent runs, their next runs and their workers.

Start with ``cron_jobs.py``.
"""
