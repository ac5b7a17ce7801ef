"""The trials of ``tests.kvserver.cluster.trials`` with disks that are rolled back or cloned."""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Callable
from functools import partial
from pathlib import Path

from tests.kvserver.cluster.machines import JoiningProcess, Machines
from tests.kvserver.cluster.namespaces import HOSTS, wired
from tests.support.waiting import until


def member_id(machine: JoiningProcess) -> str:
    return str(machine.request("/v3/maintenance/status", "{}")["header"]["member_id"])


def leads(machine: JoiningProcess) -> bool:
    return bool(machine.request("/v3/maintenance/status", "{}").get("leader") == member_id(machine))


def roles(machine: JoiningProcess) -> dict[str, bool]:
    """Return whether each member votes, by id."""
    return {one["ID"]: not one.get("isLearner") for one in machine.members()}


def take_image(machine: JoiningProcess, image: Path) -> None:
    """Copy the disk of a running machine, as a hypervisor does."""
    os.kill(machine.pid, signal.SIGSTOP)
    try:
        shutil.copytree(machine.data_dir, image)
    finally:
        os.kill(machine.pid, signal.SIGCONT)


def rolled_back(is_leader: bool, machines: Machines) -> str:
    """Two of three acknowledge a write, and one of these is restored. The third is down, so nobody can be elected."""
    leader, follower, absent = sorted(machines.start(), key=leads, reverse=True)
    victim, witness = (leader, follower) if is_leader else (follower, leader)
    former, image = member_id(victim), victim.data_dir.with_name("image")
    absent.stop()
    take_image(victim, image)
    with leader.client() as kv:
        kv.put("acknowledged", "yes")
        # This read makes the leader send heartbeats, which tell the follower which entries are durable on the leader.
        kv.get("acknowledged")
    victim.wipe()
    witness.wait_logged("no quorum was active" if witness is leader else "forgets its leader")
    image.rename(victim.data_dir)
    victim.start(wait=False)
    victim.wait_logged("was rolled back")
    until(lambda: any(victim.data_dir.glob("replaced-*/wal/fenced")), victim.log_tail)
    witness.stop()
    machines.start()
    until(lambda: former not in (now := roles(absent)) and sum(now.values()) == 3, absent.log_tail)
    for machine in machines:
        with machine.client() as kv:
            assert kv.get("acknowledged") is not None
    return "fenced without a leader, and a voter again under a new id; the write is kept"


def cloned(is_moved: bool, machines: Machines) -> str:
    """A fourth machine boots from a member's image, perhaps with its own address in the flags, as after a move."""
    original = machines.start()["m2"]
    before = original.members()
    clone = machines.add("m4", HOSTS[3])
    if is_moved:
        clone.args += ["--initial-advertise-peer-urls", f"https://{clone.peer_address}"]
    take_image(original, clone.data_dir)
    lost = original.log().count("disconnected: ")
    with wired([clone]):
        clone.start(wait=False)
        clone.wait_logged("the data directory was cloned")
        clone.wait_logged("joined cluster")
        clone.wait_ready()
        assert [one for one in original.members() if not one.get("isLearner")] == before
        assert roles(clone)[member_id(clone)] is False
        assert original.log().count("disconnected: ") == lost
    return "the clone became a spare; the original lost no connection"


def old_copy(machines: Machines) -> str:
    """A member moves to another machine with its disk, and later the old machine is switched on."""
    old, witness = machines.start()["m2"], machines["m1"]
    moved_id = member_id(old)
    old.stop()
    new = machines.add("m4", HOSTS[3])
    new.args += ["--initial-advertise-peer-urls", f"https://{new.peer_address}"]
    shutil.copytree(old.data_dir, new.data_dir)
    with wired([new]):
        new.start()
        until(lambda: any(new.peer_address in one["peerURLs"][0] for one in witness.members()), new.log_tail)
        old.start(wait=False)
        old.wait_logged("this member is fenced")
        until(lambda: len(witness.members()) == 4, old.log_tail)
        assert member_id(new) == moved_id
        assert "fenced" not in new.log()
    return "the moved member stayed; the old machine became a spare"


DISK_TRIALS: dict[str, Callable[[Machines], str]] = {
    "disk rolled back, of a follower": partial(rolled_back, False),
    "disk rolled back, of the leader": partial(rolled_back, True),
    "disk cloned": partial(cloned, False),
    "disk cloned, with an address of its own": partial(cloned, True),
    "disk cloned, the old copy is switched on": old_copy,
}
