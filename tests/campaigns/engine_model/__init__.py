"""The model test: real services on a real member, in virtual time.

A ``script`` says what happens. A ``simulation`` plays it with the workers of a ``fleet``, on the processes of ``world``
and the member of ``network``, in front of which ``request_faults`` may stand. ``seams`` connects the library to them,
and ``campaign`` runs scripts in forked children.

Each recipe has a scenario, a subclass of ``Simulation`` with its own declarations, steps and properties.
"""
