"""Tasks, subscriptions and cron jobs that share the workers' slots.

``simulation`` plays a ``script`` with the workers of ``application``. ``ledger`` records what handlers and stored keys
show, and ``checker`` judges that by six properties: progress, fairness, limits, finality, attempts and rest.
"""
