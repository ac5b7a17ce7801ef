"""``lock``: holds a named lock until interrupted, or while a program runs."""

from __future__ import annotations

from contextlib import closing, nullcontext

from recipes.ctl.core.arguments import seconds_of, stop_signal_of
from recipes.ctl.core.exit_codes import bad_args
from recipes.ctl.core.gotext import raw
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.process.system import WatchdogLink


def run(invocation: Invocation) -> None:
    """Acquire the lock, then run the program or wait."""
    flags, program = invocation.flags, invocation.words[1:]
    if not invocation.words:
        raise bad_args("lock takes a lock name argument and an optional command to execute")
    invocation.check_namespace(invocation.args[0])
    if "stop-on-loss" in flags.given and not flags.on("stop-on-loss"):
        flags.set("keep-running", "true")
    if flags.on("stop-on-loss") and flags.on("keep-running"):
        raise bad_args("--stop-on-loss and --keep-running are mutually exclusive")
    acquire(invocation, owner_of(invocation), program, watched=not flags.on("stop-on-loss"))


def owner_of(invocation: Invocation) -> bytes | None:
    """Return ``--owner``, or None if it is not set."""
    return raw(invocation.flags.text("owner")) if "owner" in invocation.flags.given else None


def acquire(invocation: Invocation, value: bytes | None, program: list[str], *, watched: bool = True) -> None:
    """Acquire the name in the first argument, then hold it or run the program."""
    flags = invocation.flags
    if flags.on("try") and "timeout" in flags.given:
        raise bad_args("--try and --timeout are mutually exclusive: --try does not wait")
    for flag in ("timeout", "kill-after"):
        # Validate the flag now, before waiting for the lock.
        seconds_of(invocation, flag)
    if stop_signal_of(invocation) and (not watched or flags.on("keep-running")):
        raise bad_args("--stop-signal has no effect with --keep-running or --stop-on-loss: use only one of them")
    with closing(WatchdogLink()) if program and watched and not flags.on("keep-running") else nullcontext() as link:
        # Import this module here, so that it loads while the watchdog process is starting.
        from recipes.ctl.etcdctl.contender import Acquisition

        Acquisition(invocation, value, program, link).take()
