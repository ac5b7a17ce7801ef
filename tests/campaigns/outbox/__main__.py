"""``python -m tests.campaigns.outbox``: every committed event takes effect once, in its key's order, and no other does.

Concurrent writers commit out of sequence order, and roll back, also to savepoints. Writers, relays, consumers, the
store and the database are killed, and relays and consumers are paused beyond their leases. Handlers nack or time out
after their claim, and the relay of a second store competes for the table. PostgreSQL also switches over to a standby.
The processes use SQLAlchemy's blocking and async classes, Django, and on PostgreSQL also ``gunicorn --preload``. Exits
with 1 after a violation.
"""

from __future__ import annotations

import argparse
import itertools
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

from tests.campaigns.outbox.campaign import Campaign
from tests.campaigns.outbox.databases import DATABASES
from tests.campaigns.outbox.history import History
from tests.campaigns.outbox.planted import BUGS
from tests.campaigns.summary import print_summary
from tests.support.databases import MariaDB, PostgreSQL
from tests.support.etcd import GenuineEtcd, newest
from tests.support.processes import NodeProcess

SERVERS = {"kvserver": NodeProcess, "etcd": GenuineEtcd}
TITLES = {"postgresql": "PostgreSQL", "mariadb": "MariaDB", "sqlite": "SQLite"}
VIOLATIONS_SHOWN = 10


def run(options: argparse.Namespace, database: str, server: str, planted: str = "") -> tuple[History, bool]:
    """Run one campaign. It passes if it is clean or, with a planted bug, if the right check fails."""
    directory = Path(tempfile.mkdtemp(prefix="outbox-"))
    title = f"{planted or 'outbox'} on {database} and {server}, seed {options.seed}"
    print(f"{title}; logs in {directory} stay after a failure", flush=True)
    began = time.monotonic()
    history = Campaign(directory, options.seed, database, SERVERS[server](), planted=planted).run(options.seconds)
    violations = history.violations()
    if planted:
        passed = any(violation.startswith(BUGS[planted].check) for violation in violations)
        verdict = "caught" if passed else "NOT CAUGHT"
    else:
        passed = not violations
        verdict = "clean" if passed else "FAILED"
    print(history, *violations[:VIOLATIONS_SHOWN], sep="\n")
    print(f"{verdict}: {len(violations)} violations in {time.monotonic() - began:.0f} s", flush=True)
    if passed:
        shutil.rmtree(directory)
    return history, passed


def check_guarantee(options: argparse.Namespace) -> bool:
    """Run each database on each server, and return whether all runs were clean."""
    databases = options.database or DATABASES
    servers = options.server or SERVERS
    histories = [run(options, *pair)[0] for pair in itertools.product(databases, servers)]
    violations = sum(len(history.violations()) for history in histories)
    stores = " and ".join(f"etcd {newest().version}" if server == "etcd" else server for server in servers)
    print_summary(
        f"{sum(history.faults.total() for history in histories):,} faults and "
        f"{sum(len(history.committed) for history in histories):,} committed events with "
        f"{', '.join(TITLES[database] for database in databases)} on {stores}; {violations} violations"
    )
    return not violations


def check_planted(options: argparse.Namespace) -> bool:
    """Run with each planted bug, and return whether all were caught."""
    runs = itertools.product(
        options.database or ["postgresql"], options.server or ["kvserver"], options.planted or BUGS
    )
    caught = [run(options, *arguments)[1] for arguments in runs]
    print_summary(f"{sum(caught)} of {len(caught)} planted bugs were caught")
    return all(caught)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.outbox", description=__doc__)
    parser.add_argument("--seconds", type=float, help="of faults in each run (default: 120; --planted: up to 600)")
    parser.add_argument("--seed", type=int, default=int(time.time()) % 100_000, help="of the faults (default: random)")
    parser.add_argument("--database", nargs="+", choices=DATABASES, help="default: all; with --planted, postgresql")
    parser.add_argument("--server", nargs="+", choices=SERVERS, help="default: both; with --planted, kvserver")
    parser.add_argument("--planted", nargs="*", choices=BUGS, help="one run for each of these bugs (default: all)")
    options = parser.parse_args()
    if options.seconds is None:
        # A run with a planted bug gets more time, because not every pause exposes the bug. It ends at its first
        # violation.
        options.seconds = 120 if options.planted is None else 600
    needed = options.database or (DATABASES if options.planted is None else ["postgresql"])
    for name, server in (("postgresql", PostgreSQL), ("mariadb", MariaDB)):
        if name in needed and server.program() is None:
            parser.error(f"{TITLES[name]} was not found: on Debian, install {server.PACKAGE}")
    check = check_guarantee if options.planted is None else check_planted
    return 0 if check(options) else 1


if __name__ == "__main__":
    # Turn SIGTERM into a normal exit, so that the cleanup code stops the child processes.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    sys.exit(main())
