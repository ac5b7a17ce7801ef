"""One cluster member: the sans-I/O engine, the asyncio shell that runs it, and the facade that the APIs call.

Start with ``service.py``.
"""
