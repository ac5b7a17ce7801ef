"""Integrations with other libraries. Each is an extra, and none is imported until a program uses it.

``httpx``, ``httpx2``, ``requests``, ``aiohttp`` and ``grpc`` call services through discovery. They are thin adapters
over :mod:`recipes.discovery.routing`. ``celery`` is a beat scheduler, and ``django`` a backend for ``django.tasks``.
``tornado`` needs no extra: it has such a client too, and serves an application together with its service.
``django.channels`` and ``socketio`` carry WebSocket messages between web processes.

Start with ``httpx.py``.
"""
