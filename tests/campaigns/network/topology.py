"""The campaign's network: a namespace for each host, and this process's own namespace as their router and firewall.

Nothing here has a route to the outside. The packets of this process are not forwarded, so no firewall rule hits them.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.kvserver.cluster.machines import JoiningProcess
from tests.kvserver.cluster.namespaces import ip
from tests.kvserver.web.proxies import installed
from tests.support.waiting import until

ISOLATE = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
"""Runs the campaign as the first process of new namespaces, so that its processes, links and mounts end with it."""

PROGRAMS = {
    "unshare": "util-linux",
    "nsenter": "util-linux",
    "ip": "iproute2",
    "nft": "nftables",
    "vde_switch": "vde-switch",
    "wirefilter": "vde-wirefilter",
    "haproxy": "haproxy",
    "nginx": "nginx",
}

DELAY = "5+1"
"""Milliseconds of delay and jitter on each member's link, in each direction."""

_FILTER_BRIDGES = Path("/proc/sys/net/bridge/bridge-nf-call-iptables")
"""A setting of the current network namespace."""


def missing_requirement() -> str | None:
    """Return why the campaign cannot run on this machine, or None if it can."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "it needs root on Linux"
    if packages := sorted({package for program, package in PROGRAMS.items() if installed(program) is None}):
        return f"it needs the Debian packages {', '.join(packages)}"
    probe = "ip tuntap add probe mode tap && nft 'add table ip t; add chain ip t c; add rule ip t c ct mark 1'"
    result = subprocess.run([*ISOLATE, "sh", "-c", probe], capture_output=True, text=True, check=False)
    if result.returncode != 0:
        return f"it needs namespaces, tap devices and connection tracking: {result.stderr.strip()}"
    return None


def delay_link(stack: ExitStack, member: JoiningProcess, directory: Path) -> None:
    """Lead a member's link through ``wirefilter``, which works on kernels without netem."""
    link = member.name
    near, far, bridge = f"{link}-near", f"{link}-far", f"{link}-bridge"
    router = member.host.removesuffix("2") + "1/24"
    ip(
        f"address flush dev {link}",
        f"tuntap add {near} mode tap",
        f"tuntap add {far} mode tap",
        f"link add {bridge} type bridge",
        # Otherwise, the bridge would answer ARP requests for the router's address, and packets would bypass the delay.
        f"link set {bridge} arp off",
        f"link set {link} master {bridge}",
        f"link set {near} master {bridge}",
        f"address add {router} dev {far}",
        *(f"link set {device} up" for device in (near, far, bridge)),
    )
    # Turn off packet filtering on bridges, because connection tracking must not see a packet twice.
    if _FILTER_BRIDGES.exists():
        _FILTER_BRIDGES.write_text("0")
    hub = directory / f"{link}-hub"
    log = stack.enter_context((directory / f"{link}-link.log").open("wb"))

    def start(*command: str) -> None:
        # Both programs that this function starts exit when their standard input closes, so keep it open with a pipe.
        process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log))
        stack.callback(process.kill)

    start("vde_switch", "--hub", "--tap", near, "--sock", str(hub))
    until((hub / "ctl").exists)
    start("wirefilter", "-v", f"{hub}:tap://{far}", "-d", DELAY)


def _nft(script: str) -> None:
    subprocess.run(["nft", "-f", "-"], input=script, text=True, check=True)


@contextmanager
def firewall(*rules: str) -> Iterator[None]:
    """Apply nftables rules to the packets between the hosts."""
    lines = "\n".join(rules)
    _nft(f"table ip faults {{\n chain forward {{\n type filter hook forward priority 0\n {lines}\n }}\n}}")
    try:
        yield
    finally:
        _nft("delete table ip faults")


def address_set(hosts: Iterable[str]) -> str:
    """Return some addresses in the syntax of nftables."""
    return "{ " + ", ".join(hosts) + " }"


class Nat:
    """Source NAT for some hosts. It marks each connection with a generation, and knows only the current one."""

    def __init__(self, hosts: Iterable[str]) -> None:
        self._hosts = address_set(hosts)
        self._generation = 0
        self.forget()

    def forget(self) -> None:
        """Silently drop the packets of all existing connections from now on, as after a restart of the NAT."""
        self._generation += 1
        _nft(f"""
            add table ip nat
            delete table ip nat
            table ip nat {{
                chain forward {{
                    type filter hook forward priority -10
                    ip saddr {self._hosts} tcp flags syn ct mark set {self._generation}
                    ip saddr {self._hosts} ct mark != {self._generation} drop
                    ip daddr {self._hosts} ct mark != {self._generation} drop
                }}
                chain postrouting {{
                    type nat hook postrouting priority 100
                    ip saddr {self._hosts} masquerade
                }}
            }}
        """)
