"""A pool of worker processes that count primes, and a manager that monitors them.

    python -m examples.worker_pool

It starts an embedded server unless ``--endpoints`` is given. The manager submits ranges of numbers,
shows their progress, and sums the results. One range is assigned to the worker cy, which crashes
halfway; that range is reassigned, and counted once.
"""
