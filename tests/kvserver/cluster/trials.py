"""``python -m tests.kvserver.cluster.trials [WORD]``: healing with real processes and the product's own waits.

Runs the trials whose names contain the word, in network namespaces of their own; all take about seven minutes.
"""

from __future__ import annotations

import io
import logging
import os
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from functools import partial
from pathlib import Path

from kvserver.cluster.bootstrap.cluster_dir import MachineRecord
from tests.campaigns.summary import print_summary
from tests.kvserver.cluster.disk_trials import DISK_TRIALS
from tests.kvserver.cluster.machines import JoiningProcess, Machines, context_of
from tests.kvserver.cluster.namespaces import HOSTS, UNSHARE, become_router, cut, wired
from tests.support.waiting import until
from tests.support.writing import writing

CUT_SECONDS = 15
"""Longer than any wait of a replacement."""


def kvctl(machine: JoiningProcess, *words: str) -> subprocess.CompletedProcess[str]:
    """Run kvctl as on a member's machine."""
    command = [*machine.prefix, sys.executable, "-m", "recipes.ctl", *words]
    return subprocess.run(command, env=os.environ | machine.admin_env(), capture_output=True, text=True, check=False)


def voters(machine: JoiningProcess) -> dict[str, str]:
    """Return the names of the voters by id."""
    return {one["ID"]: one["name"] for one in machine.members() if not one.get("isLearner")}


def leader_first(machines: Machines) -> list[JoiningProcess]:
    def follows(machine: JoiningProcess) -> bool:
        status = machine.request("/v3/maintenance/status", "{}")
        return status.get("leader") != status["header"]["member_id"]

    return sorted(machines, key=follows)


def wait_replaced(witness: JoiningProcess, before: dict[str, str]) -> None:
    until(lambda: len(now := voters(witness)) == 3 and now != before, witness.log_tail)
    assert len(voters(witness).keys() & before.keys()) == 2


@contextmanager
def writers(machines: Machines, count: int) -> Iterator[list[list[int]]]:
    """Write all the while; afterwards every machine that runs must have all that was acknowledged."""
    endpoints = ",".join(machine.client_url for machine in machines)
    with ExitStack() as stack:
        context = context_of(machines["m1"].admin_env())
        written = [stack.enter_context(writing(endpoints, f"{one}/", context, interval=0)) for one in range(count)]
        until(lambda: all(written))
        yield written
        counts = [len(numbers) for numbers in written]
        until(lambda: all(len(numbers) > count for numbers, count in zip(written, counts, strict=True)))
    for machine in machines:
        if machine.is_running:
            machine.wait_ready()
            with machine.client() as kv:
                for one, numbers in enumerate(written):
                    assert set(numbers) <= {int(item.value) for item in kv.range(f"{one}/", prefix=True)}


def first_write(machines: Machines) -> str:
    began = time.monotonic()
    with machines.start()["m1"].client() as kv:
        kv.put("first", "write")
    return f"after {time.monotonic() - began:.1f} s"


def lost_disk(place: int, machines: Machines) -> str:
    ordered = leader_first(machines.start())
    victim, witness = ordered[place], ordered[2]
    before = voters(witness)
    with writers(machines, 20) as written:
        victim.wipe()
        began = time.monotonic()
        victim.start(wait=False)
        wait_replaced(witness, before)
        seconds = time.monotonic() - began
    return f"three voters after {seconds:.1f} s; all {sum(map(len, written))} writes kept"


def spare_takes_over(machines: Machines) -> str:
    spare = machines.add("m4", HOSTS[3])
    for machine in machines:
        machine.args.append("--replace-after=5s")
    with wired([spare]):
        victim = leader_first(machines.start())[0]
        before = voters(spare)
        with writers(machines, 2) as written:
            victim.kill()
            wait_replaced(spare, before)
            victim.start(wait=False)
            until(
                lambda: any(one.get("isLearner") and one.get("clientURLs") for one in spare.members()), victim.log_tail
            )
        assert victim.name not in voters(spare).values()
    return f"the replaced leader came back as a spare; all {sum(map(len, written))} writes kept"


def two_lost(machines: Machines) -> str:
    survivor, *lost = machines.start()
    with survivor.client() as kv:
        kv.put("kept", "yes")
    before = voters(survivor)
    for machine in lost:
        machine.wipe()
    for machine in machines.start(wait=False):
        machine.wait_logged("--force-new-cluster")
    complaint = kvctl(survivor, "member", "list").stderr
    assert "the majority is lost" in complaint, complaint
    assert voters(survivor) == before
    survivor.stop()
    survivor.args.append("--force-new-cluster")
    machines.start()
    until(lambda: len(voters(survivor)) == 3, survivor.log_tail)
    assert kvctl(lost[0], "get", "kept").stdout == "kept\nyes\n"
    return "told by all three and by kvctl; whole again by the advice"


def resize(machines: Machines) -> str:
    first = machines.start()["m1"]
    for size in (1, 3):
        done = kvctl(first, "cluster", "resize", str(size))
        assert done.returncode == 0, done.stderr
        until(lambda size=size: _roles(first) == (size, 3), first.log_tail)
    return "from three voters to one and back"


def _roles(machine: JoiningProcess) -> tuple[int, int]:
    """Return how many vote and how many are members; the machine may be away for a moment."""
    try:
        lines = kvctl(machine, "member", "list").stdout.splitlines()
    except FileNotFoundError:
        # `admin.env` is missing for a moment when a former voter archives its data.
        return 0, 0
    return sum(line.endswith(("voter", "leader")) for line in lines), len(lines)


def new_network(machines: Machines) -> str:
    with wired([machines.add("m4", HOSTS[3])]):
        former = list(machines.start())
        before = voters(former[0])
        assert kvctl(former[0], "put", "kept", "yes").returncode == 0
        for machine in former:
            machine.kill()
    moved = [machines.add(f"n{number}", host) for number, host in enumerate(HOSTS[4:])]
    machines.join[:] = [machine.peer_address for machine in moved[:3]]
    with wired(moved), ExitStack() as stack:
        for old, new in zip(former, moved, strict=True):
            stack.enter_context(cut(old, "in"))
            new.name, new.data_dir = old.name, old.data_dir
            new.args.append(f"--initial-advertise-peer-urls=https://{new.peer_address}")
        began = time.monotonic()
        for machine in moved:
            machine.start(wait=False)
        for machine in moved:
            machine.wait_ready()
        urls = {f"https://{machine.peer_address}" for machine in moved}
        until(lambda: {one["peerURLs"][0] for one in moved[0].members()} == urls, moved[0].log_tail)
        seconds = time.monotonic() - began
        assert voters(moved[0]) == before
        assert kvctl(moved[3], "get", "kept").stdout == "kept\nyes\n"
    return f"three voters and a spare serve at new addresses after {seconds:.1f} s"


def cut_founding(way: str, machines: Machines) -> str:
    with cut(machines["m3"], way):
        for machine in machines.start(wait=False):
            machine.wait_logged("no response from")
        time.sleep(CUT_SECONDS / 2)
        assert not any((machine.data_dir / "member/wal").exists() for machine in machines)
    return _one_cluster(machines)


def cut_after_promise(is_proposer: bool, machines: Machines) -> str:
    machines.start(wait=False)
    until(lambda: any(map(_has_promised, machines)))
    with cut((max if is_proposer else min)(machines, key=_has_promised), "both"):
        time.sleep(CUT_SECONDS / 2)
        started = sum((machine.data_dir / "member/wal").exists() for machine in machines)
    return f"{started} had started; {_one_cluster(machines)}"


def _has_promised(machine: JoiningProcess) -> bool:
    record = machine.home / "machine.json"
    return record.exists() and MachineRecord.decode(record.read_bytes()).promise is not None


def _one_cluster(machines: Machines) -> str:
    with writers(machines.start(), 1):
        assert (
            len({machine.request("/v3/maintenance/status", "{}")["header"]["cluster_id"] for machine in machines}) == 1
        )
    return "one cluster once the network was whole"


def cut_replacement(place: int, way: str, machines: Machines) -> str:
    ordered = leader, follower, victim = leader_first(machines.start())
    before = voters(leader)
    with writers(machines, 2) as written:
        victim.wipe()
        victim.start()
        with cut(ordered[place], way):
            time.sleep(CUT_SECONDS)
            assert voters(leader) == voters(follower) == before
        wait_replaced(leader, before)
    return f"nobody removed during the cut, replaced after it; all {sum(map(len, written))} writes kept"


TRIALS: dict[str, Callable[[Machines], str]] = {
    "first write": first_write,
    "lost disk of the leader": partial(lost_disk, 0),
    "lost disk of a follower": partial(lost_disk, 1),
    "spare": spare_takes_over,
    "two lost": two_lost,
    "resize": resize,
    "new network": new_network,
    **DISK_TRIALS,
    **{f"founding, one cut off ({way})": partial(cut_founding, way) for way in ("both", "in", "out")},
    "founding, the proposer cut off after its promise": partial(cut_after_promise, True),
    "founding, another cut off after that promise": partial(cut_after_promise, False),
    **{
        f"replacement, the {who} cut off ({way})": partial(cut_replacement, place, way)
        for place, who, way in (
            (0, "leader", "both"),
            (1, "follower", "in"),
            (2, "newcomer", "both"),
            (2, "newcomer", "out"),
        )
    },
}


def main() -> int:
    """Run."""
    if sys.argv[1:2] != ["--inside"]:
        os.execvp(
            UNSHARE[0], [*UNSHARE, sys.executable, "-m", "tests.kvserver.cluster.trials", "--inside", *sys.argv[1:]]
        )
    become_router()
    # Silence the warnings that clients log for every unreachable server.
    logging.disable(logging.WARNING)
    names = [name for name in TRIALS if " ".join(sys.argv[2:]) in name]
    failed = 0
    for name in names:
        logs = io.StringIO()
        try:
            with (
                redirect_stdout(logs),
                tempfile.TemporaryDirectory() as directory,
                Machines(Path(directory), hosts=HOSTS[:3], start=False) as machines,
                wired(machines),
            ):
                result = TRIALS[name](machines)
        except Exception:
            failed += 1
            result = f"FAILED\n{traceback.format_exc()}{logs.getvalue()}"
        print(f"{name}: {result}", flush=True)
    print_summary(f"{len(names) - failed} of {len(names)} trials passed")
    return int(failed > 0 or not names)


if __name__ == "__main__":
    sys.exit(main())
