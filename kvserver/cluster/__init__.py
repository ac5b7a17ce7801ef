"""Self-bootstrapping, self-healing clusters (``--join``).

The only entry point is :class:`~kvserver.cluster.manager.ClusterManager`, loaded only with ``--join`` or if the cluster
has a join token. ``formation`` and ``policy`` are sans-I/O state machines, driven by ``bootstrapper`` and ``healer``.
Machines communicate over ``join_channel``, where ``join_server`` handles the requests to a member.

Start with ``manager.py``.
"""
