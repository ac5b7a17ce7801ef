"""The asynchronous client: the typed API in ``client``, and the raw protocol and failover in ``transport``.

Start with ``client.py``.
"""

from recipes.client.client import Client

__all__ = ["Client"]
