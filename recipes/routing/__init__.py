"""Routing calls to discovered services: what :mod:`recipes.integrations` and ``Service.httpx()`` share.

``resolver`` decides which hosts are services. ``upstream`` has retries, the retry budget and ejection.
"""
