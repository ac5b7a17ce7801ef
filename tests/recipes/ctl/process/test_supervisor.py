"""Running programs: streams, exit codes, signals, descendants."""

from __future__ import annotations

import asyncio
import gc
import io
import os
import signal
import sys
import weakref
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace

import pytest
import pytest_asyncio

from recipes.client.session import LostEvent
from recipes.ctl.core.exit_codes import CommandError
from recipes.ctl.process.child import ProgramStartError
from recipes.ctl.process.supervisor import ProgramSupervisor
from tests.recipes.ctl.process.host import HOST, supervisor_on
from tests.recipes.ctl.process.launching import end_of, launched, line_of
from tests.support.platforms import needs_linux
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.processes]


class Output(io.BytesIO):
    async def pids(self, count: int) -> list[int]:
        await eventually(lambda: self.getvalue().count(b"\n") >= count)
        return [int(word) for word in self.getvalue().split()]


@pytest.fixture
def out() -> Output:
    return Output()


@pytest_asyncio.fixture
async def programs(out: Output) -> AsyncIterator[ProgramSupervisor]:
    async with supervisor_on((io.BytesIO(), out, io.BytesIO())) as supervisor:
        yield supervisor


def alive(pids: list[int]) -> list[int]:
    return [pid for pid in pids if Path(f"/proc/{pid}").exists()]


def hold(remaining: float) -> SimpleNamespace:
    session = SimpleNamespace(ttl=2, remaining=remaining)
    return SimpleNamespace(session=session, lost=LostEvent(lambda: False), fencing_token=7)


async def test_supervisor_gives_concurrent_programs_separate_stdin_and_exit_codes(programs: ProgramSupervisor) -> None:
    runs = [
        programs.run(["sh", "-c", "cat; exit $N"], stdin=b"%d" % n, environ={"N": str(n)}, tail_bytes=9)
        for n in range(100)
    ]
    assert [(end.code, end.tail) for end in await asyncio.gather(*runs)] == [(n, b"%d" % n) for n in range(100)]


async def test_supervisor_delivers_large_binary_stdin_and_tolerates_unread_input(
    programs: ProgramSupervisor, out: Output
) -> None:
    item = os.urandom(1 << 20)
    assert [(await programs.run([name], stdin=item)).code for name in ("cat", "true")] == [0, 0]
    assert out.getvalue() == item


async def test_supervisor_keeps_only_the_tail_of_large_output(programs: ProgramSupervisor, out: Output) -> None:
    ended = await programs.run(["sh", "-c", "yes | head -c 50000000; echo end >&2"], tail_bytes=6, quiet=True)
    assert (ended.code, ended.tail, out.getvalue()) == (0, b"y\nend\n", b"")


@needs_linux("/proc")
async def test_supervised_program_inherits_no_blocked_signals_or_descriptors(
    programs: ProgramSupervisor, out: Output
) -> None:
    await programs.run(["grep", "SigBlk", "/proc/self/status"])
    assert int(out.getvalue().split()[1], 16) == 0
    listed = await programs.run(["ls", "-l", "/proc/self/fd/"], tail_bytes=9999)
    # The only deleted file that the program has open is its standard input, an unnamed temporary file.
    assert listed.tail.count(b"(deleted)") == 1
    assert (await programs.run(["sh", "-c", "kill -PIPE $$"])).code == 128 + signal.SIGPIPE


@pytest.mark.parametrize(
    ("text", "mode", "code", "said"),
    [
        (None, 0, 127, "no such file or directory$"),
        (b"#!/bin/sh\n", 0o644, 126, "permission denied"),
        (b"#!/bin/sh\r\n", 0o755, 127, "without BOM or CR"),
        (b"\xef\xbb\xbf#!/bin/sh\n", 0o755, 126, "without BOM or CR"),
    ],
)
async def test_supervisor_reports_a_start_failure_with_the_shell_exit_code(
    programs: ProgramSupervisor, tmp_path: Path, text: bytes | None, mode: int, code: int, said: str
) -> None:
    script = tmp_path / "script"
    if text is not None:
        script.write_bytes(text)
        script.chmod(mode)
    with pytest.raises(ProgramStartError, match=said) as raised:
        await programs.run([str(script)])
    assert raised.value.code == code


@pytest.mark.parametrize("environ", [{"A": "\0"}, {"A=B": ""}, {"A": "x" * 3_000_000}, {"PATH": "/nowhere"}])
async def test_supervisor_fails_only_the_program_with_an_invalid_environment(
    programs: ProgramSupervisor, environ: dict[str, str]
) -> None:
    with pytest.raises(ProgramStartError):
        await programs.run(["true"], environ=environ)
    assert (await programs.run(["true"])).code == 0


@pytest.mark.parametrize(("child", "alone"), [("{} &", False), ("setsid {} &", False), ("(setsid {} &);", True)])
@needs_linux("setsid and /proc")
async def test_cancelled_supervisor_run_kills_descendants_that_ignore_sigterm(
    programs: ProgramSupervisor, out: Output, child: str, alone: bool
) -> None:
    other = None if alone else await programs.start(["sleep", "200"])
    script = child.format("""sh -c 'trap "" TERM; echo $$; exec sleep 200'""") + " echo $$; sleep 200"
    running = asyncio.create_task(programs.run(["sh", "-c", script], kill_after=0.1))
    pids = await out.pids(2)
    running.cancel()
    await asyncio.wait([running])
    assert not alive(pids)
    assert other is None or alive([other.pid])


@pytest.mark.parametrize("leaves", [False, True])
@needs_linux("/proc")
async def test_process_supervisor_kills_leftover_child_processes_unless_told_to_leave_them(
    programs: ProgramSupervisor, out: Output, leaves: bool
) -> None:
    await programs.run(["sh", "-c", "sleep 200 >&- 2>&- & echo $!"], leaves_children=leaves)
    left = alive(await out.pids(1))
    for pid in left:
        os.kill(pid, signal.SIGKILL)
    assert bool(left) == leaves


@pytest.mark.parametrize("how", ["lost", "not renewed"])
async def test_process_supervisor_stops_a_program_whose_lock_is_lost_and_reports_the_loss(
    programs: ProgramSupervisor, out: Output, how: str
) -> None:
    held = hold(200)
    script = 'trap "exit 0" TERM; echo $KVCTL_FENCING_TOKEN; while :; do sleep 0.05; done'
    child = await programs.start(["sh", "-c", script], held=held)
    assert await out.pids(1) == [7]
    if how == "lost":
        held.lost.set()
    else:
        held.session.ttl, held.session.remaining = 200, 0.5
    assert (await child.wait()).lost


async def test_supervisor_starts_no_program_after_lock_loss_or_stop(programs: ProgramSupervisor, out: Output) -> None:
    held = hold(0.1)
    asyncio.get_running_loop().call_soon(held.lost.set)
    assert (await programs.run(["echo", "ran"], held=held)).lost
    programs.stopping.set()
    assert (await programs.run(["echo", "ran"], held=hold(0.1))).stopped
    assert out.getvalue() == b""


async def test_supervisor_delays_a_start_until_an_overdue_lease_is_renewed(
    programs: ProgramSupervisor, out: Output
) -> None:
    held = hold(0.1)
    asyncio.get_running_loop().call_soon(setattr, held.session, "remaining", 200)
    assert not (await programs.run(["echo", "ran"], held=held)).lost
    assert out.getvalue() == b"ran\n"


async def test_finished_child_process_is_garbage_collected_while_its_lock_is_still_held(
    programs: ProgramSupervisor,
) -> None:
    held = hold(200)
    child = await programs.start(["true"], held=held)
    await child.wait()
    past = weakref.ref(child)
    del child
    gc.collect()
    assert past() is None


async def test_supervisor_fails_with_exit_code_125_when_its_watchdog_dies(out: Output) -> None:
    with pytest.raises(CommandError, match="watchdog process died") as raised:
        async with supervisor_on((io.BytesIO(), out, out)) as programs:
            child = await programs.start(["sh", "-c", "echo $PPID; sleep 200"])
            os.kill((await out.pids(1))[0], signal.SIGKILL)
            await child.wait()
    assert raised.value.code == 125


@needs_linux("env --default-signal")
async def test_supervisor_forwards_signals_to_its_program() -> None:
    numbers = [signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGQUIT, signal.SIGINT, signal.SIGTERM]
    script = f"""import signal
numbers = {[int(number) for number in numbers]}
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
print("ready")
for _ in numbers: print(int(signal.sigwait(numbers)))
raise SystemExit(3)"""
    async with launched("env", "--default-signal", *HOST, sys.executable, "-uSc", script) as host:
        await line_of(host)
        for number in numbers:
            host.send_signal(number)
            assert int(await line_of(host)) == number
        assert await end_of(host) == (3, "", "")


async def test_supervised_program_ignores_sighup_under_nohup() -> None:
    async with launched("nohup", *HOST, "sh", "-c", "kill -HUP $$; echo alive") as host:
        assert await end_of(host) == (0, "alive\n", "")


async def test_supervised_programs_exit_when_the_process_group_is_killed() -> None:
    async with launched(*HOST, "sh", "-c", "sleep 200 & echo ready; wait") as host:
        await line_of(host)
        os.killpg(host.pid, signal.SIGKILL)
        assert await end_of(host) == (-signal.SIGKILL, "", "")
