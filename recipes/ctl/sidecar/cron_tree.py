"""The subcommands of ``cron`` and ``once`` that run programs."""

from __future__ import annotations

from recipes.ctl.core.commands import Command
from recipes.ctl.core.flags import DURATION, KILL_AFTER, STOP_SIGNAL, Flag

_SECOND = 1_000_000_000
_TTL = Flag("ttl", 30, "seconds after which the others notice that this machine died")

_CRON_LONG = """Keeps a crontab until a signal. Start it with the same file on several machines: each time
falls to one of them. Times are in UTC unless the file sets CRON_TZ. SIGHUP reloads it.

  CRON_TZ=Europe/Berlin
  # job: backup
  0 3 * * * ./backup"""

_ONCE_LONG = """Runs a program unless it has succeeded under this name, on whichever machine; waits while it
runs elsewhere. The exit code is 0 only if the work is done.

$ kvctl once run migrate-42 -- ./migrate.sh"""


def cron_run() -> Command:
    """Declare ``cron run``."""
    return Command(
        "run <crontab>",
        "Runs the jobs of a crontab, each time on one machine",
        "recipes.ctl.sidecar.cron:run",
        flags=(
            Flag("catch-up", 60 * _SECOND, "how late the last missed time of a job may still begin", kind=DURATION),
            Flag("overlap", "skip", "a time that comes while the job runs anywhere: skip, wait or allow"),
            Flag("retry", False, "begin a run again that fails or whose machine dies, five tries in all"),
            Flag("retry-delay", 5 * _SECOND, "the pause after a failure, growing fourfold", kind=DURATION),
            Flag("timeout", 0, "stop a run after so long (never when not given)", kind=DURATION),
            Flag("drain", 30 * _SECOND, "how long runs may go on after SIGTERM", kind=DURATION),
            Flag("dry-run", False, "check the file, print each job's name and next time, and end"),
            _TTL,
            KILL_AFTER,
            STOP_SIGNAL,
        ),
        long=_CRON_LONG,
        bare_is_name=True,
    )


def once_run() -> Command:
    """Declare ``once run``."""
    return Command(
        "run <name> -- <program> [argument...]",
        "Runs a program once, however many machines ask for it",
        "recipes.ctl.sidecar.once:run",
        flags=(
            Flag("retry", False, "run it although an earlier run failed or its machine died"),
            Flag("keep", 0, "how long it counts as done (for ever when not given)", kind=DURATION),
            Flag("timeout", 0, "give up with exit code 75 after waiting so long for another run", kind=DURATION),
            _TTL,
            KILL_AFTER,
            STOP_SIGNAL,
        ),
        long=_ONCE_LONG,
        bare_is_name=True,
    )
