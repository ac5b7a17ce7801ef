"""Three instances under 50 callers, through each client library: first a rolling restart, then a ``kill -9``.

No call may fail in the restart, no idempotent call after the kill, and no other call may arrive twice.
"""

from __future__ import annotations

import argparse
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

from recipes import sync
from recipes.integrations.aiohttp import BODY_WAIT_SECONDS
from recipes.testing import EmbeddedNode
from tests.campaigns.calls.callers import ASYNC, BLOCKING, Callers
from tests.campaigns.summary import print_summary
from tests.support.processes import free_port
from tests.support.waiting import until

INSTANCES = 3
CALLS_PER_STEP = 300
FROZEN_SECONDS = 1.0
"""Calls pile up on the instance before it is killed, so that the kill hits most callers."""

AIOHTTP_FROZEN_SECONDS = BODY_WAIT_SECONDS / 2
"""After a longer freeze, the caller would already have the response, whose truncated body is then not retried."""


class Instances:
    """The server processes of one protocol. Each keeps its port across restarts."""

    def __init__(self, protocol: str, endpoint: str, view: sync.Discovery, journal: Path) -> None:
        self._command = [sys.executable, "-m", "tests.campaigns.calls.instance", protocol, endpoint]
        self._view = view
        self.journal = journal
        self.ports = [free_port() for _ in range(INSTANCES)]
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    def is_listed(self, port: int) -> bool:
        return any(instance.address.endswith(f":{port}") for instance in self._view.available)

    def start_missing(self) -> None:
        for port in self.ports:
            if port not in self.processes or self.processes[port].poll() is not None:
                self.processes[port] = subprocess.Popen([*self._command, str(port), str(self.journal)])
        until(lambda: all(map(self.is_listed, self.ports)), "an instance did not register")

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()


def run(library: str, endpoint: str, instances: Instances, concurrency: int) -> tuple[int, list[str]]:
    """Run the scenario through one library, print its figures, and return the call count and the violations."""
    callers = Callers(library, endpoint, concurrency)

    def make_calls() -> None:
        target = len(callers.succeeded) + CALLS_PER_STEP
        until(lambda: running.done() or len(callers.succeeded) >= target, lambda: f"stalled: {callers.failed[-3:]}")

    instances.start_missing()
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(callers.run)
        try:
            for port in instances.ports:
                make_calls()
                instances.processes[port].terminate()
                instances.processes[port].wait(60)
                instances.start_missing()
            make_calls()
            in_restart = list(callers.failed)
            victim = instances.ports[0]
            instances.processes[victim].send_signal(signal.SIGSTOP)
            time.sleep(AIOHTTP_FROZEN_SECONDS if library == "aiohttp" else FROZEN_SECONDS)
            instances.processes[victim].kill()
            until(lambda: not instances.is_listed(victim), "the killed instance stayed listed")
            make_calls()
        finally:
            callers.stopping.set()
        running.result()

    received = Counter(instances.journal.read_text().split())
    instances.journal.write_text("")
    twice = [call for call, times in received.items() if times > 1]
    after_kill = callers.failed[len(in_restart) :]
    violations = [
        *(f"failed in the rolling restart: {failure}" for failure in in_restart),
        *(f"an idempotent call failed: {failure}" for failure in after_kill if "-GET-" in failure[0]),
        *(f"sent twice: {call}" for call in twice if "-POST-" in call),
        *(f"succeeded without arriving: {call}" for call in callers.succeeded if call not in received),
    ]
    if not twice and not after_kill:
        violations.append("the kill hit no call, so the run proves nothing")
    print(
        f"{library:13} {len(callers.succeeded):6} calls; {len(in_restart)} failed in the restart; after the kill "
        f"{len(twice)} arrived twice and {len(after_kill)} failed; {len(violations)} violations",
        flush=True,
    )
    return len(callers.succeeded), violations


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--library", action="append", choices=BLOCKING + ASYNC, help="default: all")
    parser.add_argument("--callers", type=int, default=50)
    arguments = parser.parse_args()
    calls = {}
    violations = []
    with tempfile.TemporaryDirectory() as directory, EmbeddedNode() as node, sync.Client(node.endpoint) as kv:
        for protocol in ("http", "grpc"):
            with (
                sync.Registry(kv).discover(protocol) as view,
                closing(Instances(protocol, node.endpoint, view, Path(directory, protocol))) as instances,
            ):
                for library in arguments.library or BLOCKING + ASYNC:
                    if library.startswith("grpc") == (protocol == "grpc"):
                        calls[library], found = run(library, node.endpoint, instances, arguments.callers)
                        violations += found
    print(*violations[:20], sep="\n")
    print_summary(f"{sum(calls.values()):,} calls through {len(calls)} kinds of client; {len(violations)} violations")
    return bool(violations)


if __name__ == "__main__":
    sys.exit(main())
