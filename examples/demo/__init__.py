"""The demo: ``make demo``, or ``python -m examples.demo``.

It starts a three-member cluster and real client processes, and kills some of them. ``roles`` has
the clients' code, ``supervisor`` runs them and reads their output, and ``tour`` has the scenarios.
"""
