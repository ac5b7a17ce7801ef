"""Tasks and locks beside Dramatiq, Celery, Huey and redis-py. Each product is started by its own command."""
