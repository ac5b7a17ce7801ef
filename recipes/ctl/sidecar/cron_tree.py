"""Declares ``cron run`` and ``once run``."""

from __future__ import annotations

from recipes.ctl.core.commands import Command
from recipes.ctl.core.flags import DURATION, KILL_AFTER, STOP_SIGNAL, Flag

_SECOND = 1_000_000_000
_TTL = Flag("ttl", 30, "seconds until other machines detect that this one has died")

_CRON_LONG = """Runs a crontab until interrupted. Start it with the same file on several machines: each run
executes on one of them. Times are in UTC unless the file sets CRON_TZ. SIGHUP reloads it.

  CRON_TZ=Europe/Berlin
  # job: backup
  0 3 * * * ./backup"""

_ONCE_LONG = """Runs a program unless it has already succeeded under this name on any machine. Waits while it
is running elsewhere. The exit code is 0 only if the work is done.

$ kvctl once run migrate-42 -- ./migrate.sh"""


def cron_run() -> Command:
    """Declare ``cron run``."""
    return Command(
        "run <crontab>",
        "Runs the jobs of a crontab, with each run on only one machine",
        "recipes.ctl.sidecar.cron:run",
        flags=(
            Flag(
                "catch-up",
                0,
                "how late a job's most recent missed run may still start (default: half its period, from 1m to 1h)",
                kind=DURATION,
            ),
            Flag("overlap", "skip", "policy if a job is due while it is running on any machine: skip, wait or allow"),
            Flag("retry", False, "retry a run that fails or whose machine dies, up to five attempts"),
            Flag("retry-delay", 5 * _SECOND, "delay before the first retry; quadruples each time", kind=DURATION),
            Flag("timeout", 0, "timeout for each run (default: no limit)", kind=DURATION),
            Flag("drain", 30 * _SECOND, "grace period for running jobs after SIGTERM", kind=DURATION),
            Flag("dry-run", False, "validate the file, print each job's name and next run, and exit"),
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
        "Runs a program once across all machines",
        "recipes.ctl.sidecar.once:run",
        flags=(
            Flag("retry", False, "run even if an earlier run failed or its machine died"),
            Flag("keep", 0, "how long the task is remembered as done (default: forever)", kind=DURATION),
            Flag("timeout", 0, "exit with code 75 after waiting this long for another run", kind=DURATION),
            _TTL,
            KILL_AFTER,
            STOP_SIGNAL,
        ),
        long=_ONCE_LONG,
        bare_is_name=True,
    )
