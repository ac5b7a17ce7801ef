"""Long-lived services and members, while instances and names come and go.

A blocking service, an async service and three members keep running, with metrics on. Each lock and topic name is used
once, and the settings change. The services call every instance with requests, httpx, aiohttp and Tornado. The members
are started with ``--join``, and each service has a client certificate and only the grants of ``grant-service``.

The campaign fails if a count keeps growing through the second half of the run. It ignores the two kinds of key that
have a documented limit: the history of the settings, and the expiring keys of abandoned topics.
"""
