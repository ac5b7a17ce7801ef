"""A real server, and a client for its JSON gateway. The client has no threads, so the campaign can fork."""

from __future__ import annotations

import json
import ssl
import zlib
from base64 import b64encode
from contextlib import closing
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from random import Random
from typing import Any, Self

from tests.campaigns.power_loss.workspace import SECONDS_MAX, Promise, Workspace
from tests.support.waiting import until

# A small quota makes the log segments small and the snapshots frequent.
_FLAGS = (
    "--quota-backend-bytes=8000000",
    "--snapshot-catchup-entries=1",
    "--heartbeat-interval=50",
    "--election-timeout=500",
)


def encode(data: bytes) -> str:
    """Encode a key or a value for JSON."""
    return b64encode(data).decode()


def write_promise(key: str, value: str, revision: int | str) -> Promise:
    """Return the promise for a write of an encoded key and value."""
    return Promise(key, int(revision), zlib.crc32(value.encode()))


def check_writes(response: dict[str, Any], promised: set[Promise]) -> None:
    """Check that a range response has every acknowledged write, at its revision."""
    stored = {write_promise(item["key"], item["value"], item["mod_revision"]) for item in response.get("kvs", ())}
    lost = {promise for promise in promised if promise.revision} - stored
    assert not lost, f"{len(lost)} acknowledged writes are lost"


class Member:
    """One server, whose data directory is on the workspace's disk by default."""

    def __init__(self, workspace: Workspace, *flags: str, number: int = 0, data_dir: Path | None = None) -> None:
        self.data_dir = data_dir or workspace.disk / f"m{number}"
        self._workspace = workspace
        self._port = workspace.ports[number]
        self._flags = [f"--port={self._port}", f"--data-dir={self.data_dir}", *_FLAGS, *flags]
        self._rng = Random(self.data_dir.name)

    def start(self) -> Self:
        """Start the server, without waiting for it."""
        self._process = self._workspace.start("kvserver", *self._flags)
        return self

    def kill(self) -> None:
        """Kill the server."""
        self._workspace.kill(self._process)

    def put(self, *sizes: int) -> int:
        """Write a new key for each size, record the promises, and return the last revision."""
        for size in sizes:
            key = encode(b"k" + self._rng.randbytes(8))
            # The zeros look like the unwritten part of a log segment.
            value = encode(self._rng.randbytes(size) + bytes(size))
            revision = self.call("kv/put", key=key, value=value)["header"]["revision"]
            self._workspace.record(write_promise(key, value, revision))
        return int(revision)

    def fill_log(self, count: int) -> None:
        """Write and compact large values, so that the server starts new segments and saves snapshots."""
        for _ in range(count):
            self.call("kv/put", key=encode(b"filler"), value=encode(self._rng.randbytes(300_000)))
            self.call("kv/compaction", revision=self.put(20), physical=True)

    def save_backup(self, path: Path) -> None:
        """Run ``kvctl snapshot save``."""
        flags = (f"--endpoints=127.0.0.1:{self._port}", f"--dial-timeout={SECONDS_MAX}s")
        self._workspace.run("kvctl", "snapshot", "save", str(path), *flags)

    def check(self, promised: set[Promise]) -> None:
        """Check that the server has every acknowledged write, and accepts another."""
        check_writes(self.call("kv/range", key=encode(b"k"), range_end=encode(b"l")), promised)
        self.call("kv/put", key=encode(b"writable"))

    def call(self, path: str, **request: object) -> dict[str, Any]:
        """Send a request, and repeat it while the server is starting or has no leader."""
        body = ""

        def is_served() -> bool:
            nonlocal body
            assert self._process.is_alive(), f"the server has exited: {self._workspace.last_line()}"
            try:
                with closing(self._connect()) as connection:
                    connection.request("POST", f"/v3/{path}", json.dumps(request))
                    response = connection.getresponse()
                    body = response.read().decode()
            except OSError as error:
                body = repr(error)
                return False
            assert response.status in (200, 503), f"{path} failed: {body}"
            return response.status == 200

        until(is_served, lambda: f"the server does not serve {path}: {body}", SECONDS_MAX)
        return json.loads(body)

    def _connect(self) -> HTTPConnection:
        if "--join" not in self._flags:
            return HTTPConnection("127.0.0.1", self._port, timeout=SECONDS_MAX)
        certificates = self.data_dir / "member" / "cluster"
        context = ssl.create_default_context(cafile=certificates / "members-ca.crt")
        context.load_cert_chain(certificates / "admin.crt", certificates / "admin.key")
        return HTTPSConnection("127.0.0.1", self._port, timeout=SECONDS_MAX, context=context)
