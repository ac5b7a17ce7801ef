"""What can happen to a cluster under load; each fault ends with all members running and the network whole."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable

from tests.kvserver.integration.trial import Trial, until
from tests.support.processes import ServerProcess

Fault = Callable[[Trial], float]
"""Does something to a trial's cluster, and answers the time at which clients began to feel it."""


def kill_leader(trial: Trial) -> float:
    """kill -9 the leader; the others elect a new one, then it comes back."""
    leader = trial.leader()
    leader.kill()
    began = time.monotonic()
    trial.wait_for_writes(20, since=began)
    assert trial.leader(but=leader) is not leader
    leader.start()
    return began


def kill_follower(trial: Trial) -> float:
    """kill -9 a follower: the others go on."""
    follower = trial.follower()
    follower.kill()
    began = time.monotonic()
    trial.wait_for_writes(20, since=began)
    follower.start()
    return began


def kill_all(trial: Trial) -> float:
    """kill -9 everybody at once, as a power cut does."""
    for member in trial.members:
        os.kill(member.pid, signal.SIGKILL)
    for member in trial.members:
        member.kill()
    began = time.monotonic()
    trial.cluster.start()
    return began


def freeze_leader(trial: Trial) -> float:
    """Let the leader stand still until another one leads; it wakes up as one that does not know."""
    leader = trial.leader()
    os.kill(leader.pid, signal.SIGSTOP)
    began = time.monotonic()
    try:
        trial.leader(but=leader)
        trial.wait_for_writes(20, since=began)
    finally:
        os.kill(leader.pid, signal.SIGCONT)
    return began


def restart_one_by_one(trial: Trial) -> float:
    """Stop and start all members in turn, as an upgrade does."""
    began = time.monotonic()
    for member in trial.members:
        member.stop()
        trial.wait_for_writes(10, since=time.monotonic())
        member.start()
    return began


def isolate_leader(trial: Trial) -> float:
    """Cut the leader off both ways until the others have elected another one."""
    network = trial.network
    assert network is not None
    leader = trial.leader()
    network.isolate(trial.id_of(leader), [trial.id_of(one) for one in trial.members if one is not leader])
    began = time.monotonic()
    trial.leader(but=leader)
    trial.wait_for_writes(20, since=began)
    network.heal()
    return began


def mute_leader(trial: Trial) -> float:
    """Let nothing of the leader's reach the others, while it hears all they say."""
    network = trial.network
    assert network is not None
    leader = trial.leader()
    network.cut(*((trial.id_of(leader), trial.id_of(one)) for one in trial.members if one is not leader))
    began = time.monotonic()
    trial.leader(but=leader)
    trial.wait_for_writes(20, since=began)
    network.heal()
    return began


def deafen_leader(trial: Trial) -> float:
    """Let the leader hear nothing, while the others hear it: it has to step down by itself."""
    network = trial.network
    assert network is not None
    leader = trial.leader()
    network.cut(*((trial.id_of(one), trial.id_of(leader)) for one in trial.members if one is not leader))
    began = time.monotonic()
    trial.leader(but=leader)
    trial.wait_for_writes(20, since=began)
    network.heal()
    return began


def slow_network(trial: Trial) -> float:
    """Delay every message by 20 ms, and let through 2 MB a second."""
    network = trial.network
    assert network is not None
    began = time.monotonic()
    ids = [trial.id_of(member) for member in trial.members]
    network.slow(
        *((one, other) for one in ids for other in ids if one != other), delay_seconds=0.02, bytes_per_second=2e6
    )
    trial.wait_for_writes(50, since=began)
    network.heal()
    return began


def end_of(member: ServerProcess) -> int:
    """Wait until a member has ended by itself; answers its exit code."""
    try:
        until(lambda: member.returncode is not None, f"the end of {member.endpoint}")
    except AssertionError as error:
        raise AssertionError(f"{error}\n{member.log_tail()}") from error
    code = member.returncode
    assert code is not None
    return code


PROCESS_FAULTS: tuple[Fault, ...] = (kill_leader, kill_follower, kill_all, freeze_leader, restart_one_by_one)
NETWORK_FAULTS: tuple[Fault, ...] = (isolate_leader, mute_leader, deafen_leader, slow_network)
