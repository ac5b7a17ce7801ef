"""Searches for safety violations in the real Raft core, by choosing the order of its events.

A message that was sent can be delivered at any later time, any number of times, or never. A write becomes durable at
any later time, and a crash keeps any prefix of it. The invariants are checked after every step, so a bug shows before
it has damaged any data.

- ``events``, ``member`` and ``cluster`` model the network and the disks around the cores.
- ``invariants`` states what must hold.
- ``exhaustive`` visits every state of the small ``scenarios``, and ``transitions`` caches its calls of the core.
- ``random_search`` plays longer runs, with snapshots and membership changes.
- ``counterexample`` shortens and prints the steps that led to a violation.

The explorer does not cover liveness, joint configurations or the bootstrap. ``tests.kvserver.raft.simulation`` does.
"""
