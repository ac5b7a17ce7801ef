"""``once run``: one of the callers with the same name runs the program; the others wait for it to succeed."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from recipes._runtime.kvctl_command import kvctl_command
from recipes._runtime.lifecycle import first_of
from recipes.client.client import Client
from recipes.ctl.core.arguments import seconds_of, split_program
from recipes.ctl.core.exit_codes import EXIT_NOT_FREE, CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.process.child import EXIT_KVCTL_FAILED, ProgramExit, ProgramStartError
from recipes.ctl.process.command import supervised
from recipes.ctl.process.supervisor import ProgramSupervisor, StoppedBySignalError
from recipes.errors import AcquireTimeoutError, AcquireUnavailableError, UnfinishedError
from recipes.jobs.once.once import NotBegunError, Once


class NotDoneError(Exception):
    """The program failed or was interrupted. The message is stored in the record."""

    def __init__(self, ended: ProgramExit) -> None:
        how = ""
        if ended.lost or ended.stopped:
            how = "interrupted, "
        elif ended.cut_off:
            how = "background processes stopped, "
        super().__init__(f"{how}exit code {ended.code}")
        self.ended = ended


class ProgramOnce:
    """Runs a program as the work of a ``Once``."""

    def __init__(self, once: Once) -> None:
        self._once = once
        self._has_begun = False

    async def run(self, programs: ProgramSupervisor, program: list[str], kill_after: float) -> bool:
        """Return True if the program ran here, or False if the work was already done.

        Raises:
            NotDoneError: The program ran but did not succeed.
            CommandError: The program cannot be started, or a signal interrupted the wait.
        """
        await first_of(self._work(programs, program, kill_after), self._end_waiting(programs))
        return self._has_begun

    async def _work(self, programs: ProgramSupervisor, program: list[str], kill_after: float) -> None:
        with suppress(NotBegunError):
            async with self._once as once:
                if not once.mine:
                    return
                self._has_begun = True
                try:
                    ended = await programs.run(program, held=once.held, kill_after=kill_after)
                except ProgramStartError as error:
                    failure = error
                    # Record that the operation has not begun, so that a rerun after fixing a typo in the program's name
                    # does not need --retry.
                    raise NotBegunError from error
                if ended.status or ended.lost or ended.stopped or ended.cut_off:
                    raise NotDoneError(ended)
                return
        raise failure

    async def _end_waiting(self, programs: ProgramSupervisor) -> None:
        await programs.stopping.wait()
        # If the program has started, the stop signal is forwarded to the program. Keep waiting then, because the
        # program's exit must still be recorded.
        if self._has_begun:
            await asyncio.Event().wait()
        raise StoppedBySignalError(programs.stop_signal)


def run(invocation: Invocation) -> None:
    """Run a program unless its work is done. The exit code is 0 only if the work is done afterwards."""
    names, program = split_program(invocation)
    if len(names) != 1 or not program:
        raise bad_args("expected a name and a program: once run <name> -- <program> [argument...]")
    name = names[0]
    flags = invocation.flags
    keep = seconds_of(invocation, "keep") or None
    kill_after = seconds_of(invocation, "kill-after")
    timeout = seconds_of(invocation, "timeout", zero=False) if "timeout" in flags.given else None

    async def work(client: Client, programs: ProgramSupervisor) -> bool:
        once = Once(client, name, ttl=flags.number("ttl"), retry=flags.on("retry"), timeout=timeout, keep=keep)
        try:
            return await ProgramOnce(once).run(programs, program, kill_after)
        except AcquireUnavailableError:
            # This is an outage and not a busy lock, so keep the next clause from catching it.
            raise
        except AcquireTimeoutError as error:
            raise CommandError(EXIT_NOT_FREE, str(error)) from None
        except UnfinishedError:
            command = kvctl_command("once", name, namespace=client.namespace)
            raise CommandError(
                EXIT_KVCTL_FAILED,
                f'{name!r} was started but not finished ("{command}" shows where):',
                "check for partial results, then rerun with --retry",
            ) from None

    try:
        if not supervised(invocation, work):
            invocation.eprint(f"{name!r} is already done")
    except NotDoneError as error:
        if not error.ended.lost:
            error.ended.propagate()
        why = "its background processes were stopped"
        if error.ended.lost:
            why = "its lock was lost"
        elif error.ended.stopped:
            why = "its program was stopped"
        raise CommandError(EXIT_KVCTL_FAILED, f"{name!r} was not marked as done: {why}") from None
