"""How requests reach a server: endpoints, TLS, connections, failover, and the watch and keep-alive streams.

Start with ``channel.py``.
"""
