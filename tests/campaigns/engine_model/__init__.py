"""The model test of the task engine: real services on a real member, in virtual time.

``script`` generates what happens and shrinks it. ``simulation`` plays a script with the workers of ``application``, on
the processes of ``world`` and the member of ``network``. ``ledger`` records what handlers and stored keys show, and
``checker`` judges that by six properties: progress, fairness, limits, finality, attempts and rest. ``seams`` is the
only module that knows the library's internals. ``campaign`` runs each script in a forked child.
"""
