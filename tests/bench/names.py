"""``python -m tests.bench.names``, ``make bench-dns``: ``kvctl dns`` beside CoreDNS with its etcd and cache plugins.

Both have one core, the same 100 services of three instances on one node, and answers that live 5 s. dnsperf asks over
UDP from another core, 50 questions at a time.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

from recipes._runtime.instance import Instance
from recipes.formats import Native, SkyDns
from recipes.sync import Client, Put
from tests.recipes.ctl.sidecar.daemons import Daemons, addresses
from tests.support.processes import NodeProcess, free_port

SERVICES = [f"s{number}" for number in range(100)]
COREFILE = "kv:{port} {{\nbind 127.0.0.1\ncache 5\netcd {{\nendpoint {url}\n}}\n}}\n"


def register(endpoint: str) -> None:
    """Store all instances in both formats."""
    with Client(endpoint) as kv:
        for service in SERVICES:
            for format, name in ((Native(), service), (SkyDns(), f"{service}.service.kv")):
                instances = [Instance(name, f"i{number}", f"10.0.0.{number}:80") for number in (1, 2, 3)]
                kv.txn(then=[Put(format.prefix(name) + one.id, format.encode(one, 5)) for one in instances])


def processor_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def measure(pid: int, port: int, questions: Path, code: str, seconds: float) -> str:
    """Return the correct responses per second, and the name server's CPU time for each."""
    command = f"taskset -c {max(os.sched_getaffinity(0))} dnsperf -s 127.0.0.1 -p {port} -e -q 50 -l {seconds} -d"
    before = processor_seconds(pid)
    said = subprocess.run([*command.split(), questions], capture_output=True, text=True, check=True).stdout
    answers, taken = (float(re.findall(rf"{label} +([\d.]+)", said)[0]) for label in (code, r"Run time \(s\):"))
    return f"{answers / taken:,.0f} ({(processor_seconds(pid) - before) / answers * 1e6:.0f} µs)"


def main() -> None:
    """Measure and print the table."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.names", description=__doc__)
    parser.add_argument("--seconds", type=float, default=5, help="length of a run")
    seconds = parser.parse_args().seconds
    if not shutil.which("dnsperf"):
        print("DNS is left out: install dnsperf.", file=sys.stderr)
        return
    rows = {
        "A": ("NOERROR", [f"{name}.service.kv A\n" for name in SERVICES]),
        "SRV": ("NOERROR", [f"{name}.service.kv SRV\n" for name in SERVICES]),
        "unknown names, each once": ("NXDOMAIN", [f"n{number}.service.kv A\n" for number in range(500_000)]),
    }
    with (
        tempfile.TemporaryDirectory() as scratch,
        NodeProcess() as node,
        Daemons(Path(scratch), node.endpoint) as daemons,
    ):
        register(node.endpoint)
        start = partial(daemons.start, "taskset", "-c", min(os.sched_getaffinity(0)))
        port = free_port()
        servers = {"kvctl dns": (start("kvctl", "dns", f"--listen=127.0.0.1:{port}").pid, port)}
        daemons.logged("Answering")
        if shutil.which("coredns"):
            port = free_port()
            (daemons.folder / "Corefile").write_text(COREFILE.format(port=port, url=node.client_url))
            pid = start("coredns").pid
            servers[daemons.logged(r"CoreDNS-\S+")] = (pid, port)
        else:
            print("CoreDNS is left out: put coredns on the path; conda-forge has it.", file=sys.stderr)
        assert all(len(addresses(port, "s0.service.kv")) == 3 for _, port in servers.values())
        print("| queries/s (CPU time per query) |", " | ".join(servers), "|\n|---|" + "--:|" * len(servers))
        questions = daemons.folder / "questions"
        for row, (code, lines) in rows.items():
            questions.write_text("".join(lines))
            print(f"| {row} |", " | ".join(measure(*one, questions, code, seconds) for one in servers.values()), "|")


if __name__ == "__main__":
    main()
