"""What happens to the calls of a task in its queue: their status, cancellation, debouncing, due times and retries.

These are uses of :mod:`recipes.jobs.queue`, and keep its key layout, so workers of earlier releases lose no call.
"""
