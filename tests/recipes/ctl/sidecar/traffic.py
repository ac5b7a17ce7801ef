"""``python -m tests.recipes.ctl.sidecar.traffic``: 50 clients call PHP through nginx while instances fail.

nginx repeats a failed GET elsewhere, which would hide an instance that ends too early. So its log is read too, which
has every attempt. This command leaves all times at their defaults; the test suite waits for none of them.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import tempfile
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tests.recipes.ctl.sidecar.daemons import SECONDS, TEMPLATES, Daemons, listens
from tests.support.processes import NodeProcess, free_port
from tests.support.waiting import until

CLIENTS = 50
NGINX = """daemon off; pid pid; error_log errors; events {}
http {
    log_format attempts "$upstream_addr|$upstream_status"; access_log attempts attempts;
    client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
    include web.conf;
}
"""


class Php(NamedTuple):
    kvctl: subprocess.Popen[bytes]
    pid: int
    address: str


def get(port: int) -> tuple[int, bytes]:
    """Return status and body of the page."""
    with socket.create_connection(("127.0.0.1", port), SECONDS) as connection, connection.makefile("rb") as answer:
        connection.sendall(b"GET / HTTP/1.0\r\nHost: shop\r\n\r\n")
        head, _, body = answer.read().partition(b"\r\n\r\n")
    return int(head[9:12] or 0), body


def attempts(folder: Path) -> Counter[tuple[str, bool]]:
    """Return how often nginx tried each address, with and without success."""
    found: Counter[tuple[str, bool]] = Counter()
    for line in (folder / "attempts").read_text().split("\n")[:-1]:
        places, statuses = (part.split(", ") for part in line.split("|"))
        found.update((place, status == "200") for place, status in zip(places, statuses, strict=True))
    return found


def run(folder: Path, *, hurry: bool) -> dict[str, int]:
    """Return the counts of calls, and of failures."""
    (folder / "index.php").write_text("<?php usleep(5000); echo getmypid();")
    (folder / "nginx.conf").write_text(NGINX)
    (folder / "web.conf").touch()
    nginx, port, done = f"nginx -p {folder} -e errors -c nginx.conf", free_port(), threading.Event()
    with NodeProcess() as node, Daemons(folder, node.endpoint) as daemons:

        def start(*flags: str) -> Php:
            own = free_port()
            address = f"127.0.0.1:{own}"
            command = ["kvctl", "run", "web", f"--address={address}", f"--check=http://{address}/"]
            kvctl = daemons.start(*command, *(flags if hurry else ()), "--", "php", "-q", "-S", address)
            until(lambda: listens(own))
            return Php(kvctl, int(get(own)[1]), address)

        def call() -> Counter[bool]:
            outcomes: Counter[bool] = Counter()
            while not done.wait(0.2):
                status, body = get(port)
                outcomes[status == 200 and body.isdigit()] += 1
            return outcomes

        def serves() -> bool:
            # The connection fails before the first configuration file is written, and may fail during a reload.
            with suppress(OSError):
                return get(port)[0] == 200
            return False

        def workers() -> set[str]:
            return set(Path(f"/proc/{master.pid}/task/{master.pid}/children").read_text().split())

        def wait_until_out(instance: Php) -> None:
            until(lambda: instance.address not in (folder / "web.conf").read_text())

        master = daemons.start(*nginx.split())
        until(workers)
        flags = [f"--check={nginx} -t", f"--reload={nginx} -s reload", *(["--wait=50ms"] if hurry else [])]
        daemons.start("kvctl", "template", f"{TEMPLATES}/nginx.conf.j2:web.conf", *flags, LISTEN=f"127.0.0.1:{port}")
        stopped, killed, hung = start("--drain=1h"), start(), start("--check-interval=500ms")
        until(lambda: serves() and len(workers()) == 1)
        pool = daemons.enter_context(ThreadPoolExecutor(CLIENTS))
        daemons.callback(done.set)
        clients = [pool.submit(call) for _ in range(CLIENTS)]
        until(lambda: all(attempts(folder)[one.address, True] for one in (stopped, killed, hung)))

        stopped.kvctl.terminate()
        wait_until_out(stopped)
        upgraded = start()
        until(lambda: attempts(folder)[upgraded.address, True] and len(workers()) == 1)
        if hurry:
            # Stop the instance now, instead of waiting for the end of its drain period.
            os.kill(stopped.pid, signal.SIGTERM)
        stopped.kvctl.wait(SECONDS)

        os.kill(killed.pid, signal.SIGKILL)
        wait_until_out(killed)

        os.kill(hung.pid, signal.SIGSTOP)
        wait_until_out(hung)
        if hurry:
            # Resume the instance, instead of waiting for nginx's timeout.
            os.kill(hung.pid, signal.SIGCONT)
        done.set()
        outcomes = sum((client.result() for client in clients), Counter())
        tried = attempts(folder)
        instances = {"stopped": stopped, "killed": killed, "hung": hung}
        failures = {f"failed attempts at the {name} one": tried[one.address, False] for name, one in instances.items()}
        return {"calls": outcomes.total(), "failed calls": outcomes[False], **failures}


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        for what, count in run(Path(scratch), hurry=False).items():
            print(f"{what}: {count}")
