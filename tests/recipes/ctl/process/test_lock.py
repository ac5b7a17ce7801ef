"""What ``lock`` and ``elect`` do beyond etcdctl's, and ``locks release``."""

from __future__ import annotations

import asyncio
import re
import signal
import socket
import sys
from pathlib import Path

import pytest

from recipes import Client, Lock
from tests.recipes.ctl.process.launching import PATIENCE, complaint, end_of, kvctl, kvctl_here, launched, line_of
from tests.recipes.ctl.process.trials import FAULTS, trial
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

WITH_CHILD = ("--", "sh", "-c", "sleep 200 & echo $KVCTL_FENCING_TOKEN; wait")


async def test_lock_holders_process_tree_exits_before_the_next_holder_starts(endpoint: str) -> None:
    starting = asyncio.Lock()
    control, *margins = await asyncio.gather(
        trial(endpoint, "paused", 10, starting, "--keep-running"),
        *(trial(endpoint, fault, 10, starting) for fault in FAULTS),
    )
    assert control is None, "the trial does not see an overlap"
    assert None not in margins


@pytest.mark.parametrize(("command", "what"), [("lock", "lock"), ("elect", "leadership")])
async def test_kvctl_forced_lock_release_prints_the_holder_and_stops_the_holders_program(
    endpoint: str, kv: Client, command: str, what: str
):
    async with kvctl(endpoint, command, "job", "--ttl=200", *WITH_CHILD) as holder:
        token = await line_of(holder)
        assert (await kvctl_here(endpoint, "locks", "release", "job", "--token=1"))[0] == 1
        _, said, _ = await kvctl_here(endpoint, "locks", "release", "job")
        owner = rf"\S+@{socket.gethostname()}:{holder.pid}"
        assert re.fullmatch(rf"job is held by {owner} \(token {token}\)\nreleased\n", said)
        assert await end_of(holder) == (1, "", f"Error: the {what} was lost, so sh was stopped\n")


async def test_command_in_the_manual_breaks_a_lock(endpoint: str, kv: Client) -> None:
    page = await asyncio.to_thread((Path(__file__).parents[4] / "docs/troubleshooting.md").read_text, "utf-8")
    (command,) = re.findall(r"^kvctl (locks release .+)", page, re.MULTILINE)
    async with Lock(kv, "locks/nightly", ttl=200, on_lost="event") as held:
        assert await kv.get("locks/nightly") is None
        assert (await kv.range("locks/nightly/", prefix=True)).count == 1
        arguments = command.replace("42", str(held.fencing_token)).split()
        assert (await kvctl_here(endpoint, *arguments))[0] == 0
        await eventually(held.lost.is_set)


async def test_kvctl_forced_lock_release_needs_the_exact_lock_name_not_a_prefix(endpoint: str, kv: Client) -> None:
    async with kvctl(endpoint, "lock", "jobs/a", "--owner=ann", "--ttl=200") as holder:
        key = await line_of(holder)
        refused = await kvctl_here(endpoint, "locks", "release", "jobs")
        assert refused == (1, "", "Error: lock jobs is not held; locks under it: jobs/a\n")
        await kvctl_here(endpoint, "locks", "release", "jobs/a")
        lost = f"Error: lock is no longer held: another client deleted its key {key!r}\n"
        assert await end_of(holder) == (1, "ann\n", lost)


async def test_kvctl_lock_with_the_keep_running_flag_only_warns_when_the_lock_is_lost(
    endpoint: str, kv: Client
) -> None:
    async with kvctl(endpoint, "lock", "job", "--keep-running", "--", "sh", "-c", "echo $ETCD_LOCK_KEY; cat") as holder:
        await kv.delete(await line_of(holder))
        await complaint(holder, "keeps running without it\n")
        holder.stdin.close()
        assert await end_of(holder) == (0, "", "")


@pytest.mark.parametrize("flag", ["--keep-running", "--stop-on-loss"])
async def test_kvctl_lock_with_keep_running_or_stop_on_loss_is_terminated_by_sigusr1(endpoint: str, flag: str) -> None:
    async with kvctl(endpoint, "lock", f"job{flag}", flag, "--", "sh", "-c", "echo runs; cat") as holder:
        assert await line_of(holder) == "runs"
        holder.send_signal(signal.SIGUSR1)
        holder.stdin.close()
        assert (await end_of(holder))[0] == -signal.SIGUSR1


async def test_kvctl_lock_keeps_the_lock_after_sigterm_until_its_child_process_exits(endpoint: str, kv: Client) -> None:
    script = 'trap "echo ending; cat; exit 0" TERM; echo $ETCD_LOCK_KEY; while :; do sleep 0.05; done'
    async with kvctl(endpoint, "lock", "job", "--ttl=200", "--", "sh", "-c", script) as holder:
        key = await line_of(holder)
        holder.terminate()
        assert await line_of(holder) == "ending"
        assert await kv.get(key) is not None
        holder.stdin.close()
        assert (await end_of(holder))[0] == 0
        assert await kv.get(key) is None


@pytest.mark.parametrize("command", ["lock", "elect"])
@pytest.mark.parametrize("flag", ["--try", "--timeout=3s", "--timeout=0"])
async def test_failed_lock_acquire_names_the_holder_and_leaves_no_key(
    endpoint: str, kv: Client, command: str, flag: str
) -> None:
    words = (command, "job", flag, "--", "echo", "ran")
    async with Lock(kv, "job", owner="ann", ttl=200):
        assert await kvctl_here(endpoint, *words) == (75, "", "Error: job is held by ann\n")
    assert await kvctl_here(endpoint, *words) == (0, "ran\n", "")


@pytest.mark.parametrize("closed", ["<&-", ">&-", "<&- >&- 2>&-"])
async def test_kvctl_lock_runs_its_program_normally_when_standard_streams_are_closed(
    endpoint: str, kv: Client, closed: str
) -> None:
    lock = (sys.executable, "-m", "recipes.ctl", f"--endpoints={endpoint}", *PATIENCE, "lock", "job", "--ttl=200")
    async with launched("sh", "-c", f'exec "$@" {closed}', "sh", *lock, "--", "sh", "-c", "cat && echo") as holder:
        holder.stdin.close()
        code, _, err = await end_of(holder)
    assert (code, err) == (0, "")


async def test_kvctl_elect_treats_a_single_word_after_dashes_as_the_leader_value_not_a_command(
    endpoint: str, kv: Client
) -> None:
    async with kvctl(endpoint, "elect", "boss", "--", "true") as leader:
        await line_of(leader)
        assert await line_of(leader) == "true"
        await complaint(leader, "is treated as the proposal")


@pytest.mark.parametrize(
    "line",
    [
        "lock a --try --timeout=0",
        "lock a --timeout=-1s",
        "lock a --stop-on-loss --keep-running",
        "elect a b --owner=c",
    ],
)
async def test_kvctl_lock_and_elect_commands_reject_invalid_or_conflicting_arguments(endpoint: str, line: str) -> None:
    assert (await kvctl_here(endpoint, *line.split()))[0] == 128
