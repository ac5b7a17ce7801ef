"""Calls to the API server of Kubernetes, and waiting for what its controllers do."""

from __future__ import annotations

import http.client
import json
import ssl
import threading
import time
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlencode

PATIENCE_SECONDS = 900
"""Only there to end a run that hangs: a loaded machine must not reach it."""
PAGE_OBJECTS = 500
"""As kubectl asks for them."""


def attempts(what: str) -> Iterator[int]:
    """Yield 0, 1, ... with pauses between.

    Raises:
        TimeoutError: patience is at an end.
    """
    deadline = time.monotonic() + PATIENCE_SECONDS
    number = 0
    while time.monotonic() < deadline:
        yield number
        number += 1
        time.sleep(0.25)
    raise TimeoutError(f"waited {PATIENCE_SECONDS} s for {what}")


class KubernetesApi:
    """A client with a connection for each thread.

    Attributes:
        repeated: why calls had to be sent again, as during an election.
    """

    def __init__(self, port: int, context: ssl.SSLContext) -> None:
        self._port = port
        self._context = context
        self._connections: dict[int, http.client.HTTPSConnection] = {}
        self.repeated: list[str] = []

    def _send(self, method: str, path: str, body: object = None) -> tuple[int, str]:
        """Return status and text of the answer; 503 and the reason if there is none."""
        thread = threading.get_ident()
        if thread not in self._connections:
            self._connections[thread] = http.client.HTTPSConnection(
                "127.0.0.1", self._port, timeout=120, context=self._context
            )
        connection = self._connections[thread]
        headers = {"Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json"}
        try:
            connection.request(method, path, None if body is None else json.dumps(body).encode(), headers)
            answer = connection.getresponse()
            return answer.status, answer.read().decode()
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            return 503, repr(error)

    def is_ready(self) -> bool:
        """Return whether the server says that it is."""
        return self._send("GET", "/readyz")[0] == 200

    def call(self, method: str, path: str, body: object = None, *, missing_ok: bool = False) -> Any:
        """Return the answer to a call, which is repeated while the server fails; a refusal is an AssertionError."""
        for attempt in attempts(f"{method} {path}"):
            status, text = self._send(method, path, body)
            if status < 500 and status != 429:
                was_done = attempt and (method, status) in {("POST", 409), ("DELETE", 404)}
                assert status < 300 or was_done or (missing_ok and status == 404), f"{method} {path}: {text}"
                break
            self.repeated.append(text.strip())
        return json.loads(text)

    def create(self, path: str, name: str, **fields: object) -> None:
        """Add an object to a collection."""
        self.call("POST", path, {"metadata": {"name": name}, **fields})

    def pages(self, path: str) -> Iterator[list[Any]]:
        """Yield the objects of a collection, a page at a time."""
        token = ""
        while token is not None:
            page = self.call("GET", f"{path}?{urlencode({'limit': PAGE_OBJECTS, 'continue': token})}")
            yield page["items"]
            token = page["metadata"].get("continue")

    def objects(self, path: str) -> dict[str, Any]:
        """Return the objects of a collection by their names."""
        return {item["metadata"]["name"]: item for page in self.pages(path) for item in page}

    def disconnect(self) -> None:
        """Close the connections; the next call makes a new one."""
        for connection in self._connections.values():
            connection.close()
