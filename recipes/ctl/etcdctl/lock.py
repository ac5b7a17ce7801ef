"""``lock``: holds a named lock until a signal, or while a program runs."""

from __future__ import annotations

import asyncio
import os
import signal

from recipes.ctl.core.exits import EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.session import Claim, holding


def run(invocation: Invocation) -> None:
    """Take the lock, then run the program or wait."""
    if not invocation.words:
        raise bad_args("lock takes a lock name argument and an optional command to execute")
    body = _run_program if len(invocation.words) > 1 else Claim.show_and_hold
    holding(invocation, b"", invocation.flags.number("ttl"), lambda claim: body(claim, invocation))


async def _run_program(claim: Claim, invocation: Invocation) -> None:
    program = invocation.words[1:]
    environ = {"ETCD_LOCK_KEY": os.fsdecode(claim.contender.key), "ETCD_LOCK_REV": str(claim.revision)}
    try:
        running = invocation.start_program(program, environ)
    except OSError as error:
        if "/" in program[0]:
            text = f"fork/exec {program[0]}: {(error.strerror or str(error)).lower()}"
        else:
            text = f'exec: "{program[0]}": executable file not found in $PATH'
        raise CommandError(EXIT_ERROR, text) from None
    if invocation.flags.on("stop-on-loss"):
        claim.session.lost.add_callback(running.terminate)
        claim.contender.on_deleted(running.terminate)
        if claim.session.lost.is_set():
            running.terminate()
    status = await asyncio.to_thread(running.wait)
    if running.terminated:
        raise CommandError(EXIT_ERROR, f"the lock was lost, so {program[0]} was stopped")
    if status < 0:
        raise CommandError(255, f"signal: {(signal.strsignal(-status) or str(-status)).lower()}")
    if status:
        raise CommandError(status, f"exit status {status}")
