"""``python -m tests.campaigns.soak``: a web service and a worker fleet on a cluster of three, while much goes wrong.

Leaders are killed, the cluster restarts twice, processes stand still beyond their ttl, and fork. Nothing may be lost,
or done twice by the same holder, nobody may stop, and memory has to stay level. Otherwise the soak says what was broken
and exits with 1.

The members are started with ``--join``. Each program has a client certificate and a narrow role (``roles.py``). With
``--server etcd``, there is neither TLS nor authentication.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time

from tests.campaigns.faults.checker import HistoryError
from tests.campaigns.soak.campaign import Campaign
from tests.campaigns.soak.fleet import SABOTAGES
from tests.campaigns.summary import print_summary


def main() -> int:
    """Run."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.campaigns.soak", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=45 * 60, help="how long faults go on (default: 45 minutes)")
    parser.add_argument("--seed", type=int, default=int(time.time()) % 100_000, help="printed, for another run like it")
    parser.add_argument("--server", choices=["kvserver", "etcd"], default="kvserver")
    parser.add_argument("--sabotage", choices=SABOTAGES, default="", help="one worker does this; the soak has to fail")
    options = parser.parse_args()
    print(f"seed {options.seed}", flush=True)
    began = time.monotonic()
    with Campaign(
        options.seed,
        sabotage=options.sabotage,
        on_etcd=options.server == "etcd",
        say=lambda line: print(line, flush=True),
    ) as campaign:
        try:
            asyncio.run(campaign.run(options.seconds))
        except HistoryError as error:
            print(error)
            return 1
    minutes = (time.monotonic() - began) / 60
    record = campaign.record
    print(record)
    setup = "on etcd" if options.server == "etcd" else "with client certificates and roles"
    print_summary(
        f"{len(record.faults):,} faults and {len(record.runs):,} tasks in {minutes:.0f} min, {setup}; 0 violations"
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
