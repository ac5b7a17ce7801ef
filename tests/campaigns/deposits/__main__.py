"""``python -m tests.campaigns.deposits``: frozen holders of a lock lose no deposit. Exits with 1 otherwise."""

from __future__ import annotations

import argparse
import signal
import sys
import time
from itertools import product

from tests.campaigns.deposits.campaign import FORMS, Run
from tests.campaigns.summary import print_summary
from tests.support.databases import MariaDB, PostgreSQL

DATABASES = {"postgresql": PostgreSQL, "mariadb": MariaDB}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.deposits", description=__doc__)
    parser.add_argument("--deposits", type=int, default=2000, help="in each form (default: 2000)")
    parser.add_argument("--freezes", type=int, default=8, help="at the steps of each form (default: 8)")
    parser.add_argument("--forms", nargs="+", choices=FORMS, default=FORMS)
    parser.add_argument("--databases", nargs="+", choices=DATABASES, default=DATABASES)
    parser.add_argument("--everywhere", action="store_true", help="freeze anywhere even without a fence, which fails")
    parser.add_argument("--seed", type=int, default=int(time.time()) % 100_000, help="of the freezes (default: random)")
    options = parser.parse_args()
    print(f"seed {options.seed}", flush=True)
    outcomes = []
    for database in options.databases:
        with DATABASES[database]() as server:
            for form, is_fenced in product(options.forms, (False, True)):
                run = Run(
                    form, is_fenced, is_fenced or options.everywhere, options.deposits, options.freezes, options.seed
                )
                outcomes.append(run.on(server.create_database()))
                print(f"{database}, {form}, {'with' if is_fenced else 'without'} a fence: {outcomes[-1]}", flush=True)
    committed, balance, freezes, _ = map(sum, zip(*outcomes, strict=True))
    print_summary(f"{committed:,} deposits in {len(outcomes)} runs, with {freezes} freezes; {committed - balance} lost")
    return int(committed != balance)


if __name__ == "__main__":
    # Turn SIGTERM into a normal exit, so that the cleanup code stops the child processes.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    sys.exit(main())
