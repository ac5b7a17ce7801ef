"""How long the lock of a killed holder stays taken on an idle server."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path

from recipes import sync
from tests.bench.fleet.processes import environment_for

TTL_SECONDS = 3

_HOLDER = f"""
import sys
from recipes import sync

with sync.Lock(sync.Client(sys.argv[1]), "dead-holder", ttl={TTL_SECONDS}):
    print("held", flush=True)
    sys.stdin.read()
"""


def seconds_until_free(endpoints: str, library: Path | None) -> float:
    """Kill a process as soon as it holds a lock, and return how long the next holder waits."""
    command = [sys.executable, "-P", "-c", _HOLDER, endpoints]
    with (
        sync.Client(endpoints) as client,
        subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment_for(library)
        ) as holder,
    ):
        assert holder.stdout is not None
        if not holder.stdout.readline():
            raise RuntimeError("the holder ended before it had the lock")
        holder.kill()
        began = time.monotonic()
        with sync.Lock(client, "dead-holder"):
            return time.monotonic() - began
