"""Pairwise tests of a service's handlers: every pair of features either works or is refused with a clear error.

- ``table.py`` lists the axes and their values, and ``rules.py`` the combinations that need special treatment.
- ``rows.py`` generates ``rows.csv``, a covering array of those values.
- ``application.py`` and ``databases.py`` build a row's service, and ``scenario.py`` runs it against a server.
- ``oracle.py`` compares what happened with the documented outcome.

To add an option, put its values into ``OPTIONS`` in ``table.py``, and any combination that the service refuses into
``rules.py``. Then regenerate the rows with ``python -m tests.recipes.pairwise.rows``. If the option changes the
outcome, extend ``oracle.py``. Known bugs are listed in ``FAULTS`` as expected failures; when you fix one, delete its
entry and regenerate the rows.
"""
