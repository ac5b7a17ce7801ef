"""A network that can be cut: a namespace for each machine, routed through the namespace of this process."""

from __future__ import annotations

import subprocess
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Protocol

from tests.kvserver.cluster.machines import JoiningProcess

UNSHARE = ("unshare", "--map-root-user", "--net")
"""What this process has to be started by."""

HOSTS = [f"10.28.{number}.2" for number in range(1, 9)]


class Host(Protocol):
    """What gets a namespace. Its commands enter it by starting with ``prefix``."""

    name: str
    host: str
    prefix: Sequence[str]


def ip(*commands: str, prefix: Sequence[str] = ()) -> None:
    """Run some commands of ``ip``."""
    subprocess.run([*prefix, "ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


def become_router() -> None:
    """Prepare the empty namespace of this process."""
    addresses = subprocess.run(["ip", "-o", "address"], capture_output=True, check=True).stdout
    assert not addresses, "this process needs a network namespace of its own"
    ip("link set lo up")
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")


@contextmanager
def wired(machines: Iterable[Host]) -> Iterator[None]:
    """Give each machine, before it starts, a namespace with its address."""
    with ExitStack() as stack:
        for machine in machines:
            # This process keeps the network namespace alive until its standard input is closed.
            command = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
            holder = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            assert holder.stdout
            assert holder.stdout.readline()
            name, router = machine.name, machine.host.removesuffix("2") + "1"
            machine.prefix = ("nsenter", "--net", f"--target={holder.pid}")
            ip(f"link add {name} type veth peer name wire netns {holder.pid}")
            stack.callback(ip, f"link delete {name}")
            ip(f"address add {router}/24 dev {name}", f"link set {name} up")
            ip(
                "link set lo up",
                f"address add {machine.host}/24 dev wire",
                "link set wire up",
                f"route add default via {router}",
                prefix=machine.prefix,
            )
        yield


@contextmanager
def cut(machine: JoiningProcess, way: str) -> Iterator[None]:
    """Drop the packets between a machine and the others: those that go ``out``, come ``in``, or ``both``."""
    others = [host for host in HOSTS if host != machine.host]
    rules = [f"from {machine.host} to {host}" for host in others if way != "in"]
    rules += [f"from {host} to {machine.host}" for host in others if way != "out"]
    ip(*(f"rule add {rule} blackhole" for rule in rules))
    try:
        yield
    finally:
        ip(*(f"rule delete {rule} blackhole" for rule in rules))
