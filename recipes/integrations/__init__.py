"""Integrations with other libraries. Each is an extra, and none is imported until a program uses it.

``httpx``, ``httpx2``, ``requests``, ``aiohttp`` and ``grpc`` call services through discovery. They are thin adapters
over ``resolver`` (which hosts are services) and ``upstream`` (retries, the retry budget and ejection). ``celery`` is
a beat scheduler.
"""
