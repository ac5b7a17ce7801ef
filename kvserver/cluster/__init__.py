"""Clusters that form and heal themselves: ``--join``.

The server has one entry, :class:`~kvserver.cluster.manager.Attendant`, and loads it only with ``--join`` or in a
cluster that has a join token. ``formation`` and ``policy`` decide, and are pure. Their shells are ``arrival``, until a
machine has a cluster, and ``healing``. Machines talk over ``channel``; members answer there by ``registrar``.
"""
