"""``Service``: one object that declares a program's registration, settings, locks, tasks, subscriptions and cron jobs.

It is a thin layer: each declaration maps to one recipe. ``declarations`` has one file for each kind, ``service`` and
:mod:`recipes.sync.service` the async and the blocking class, and ``runtime`` starts and stops what was declared.
"""
