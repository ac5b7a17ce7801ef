"""``python -m tests.campaigns.chaos``: the recipes' guarantees under faults; exits with 1 after a violation.

Async and blocking workers use three members through a proxy that drops responses and delivers requests late, while
workers are killed and paused, leaders are killed, members are frozen, and history is compacted. Service processes are
also terminated and lose their sessions. Other workers have their calls interrupted at random instants, under threads
and under gevent, behind a proxy that hangs up on a half-closed connection. In each round, a process exits while its
daemon threads hold locks.

Every second round also freezes a member until its clients have given up on it. The member then resumes, and executes
the requests that it holds. Besides the workers' requests, those include a ``put(if_absent=True)``, a call of a
``Limit`` and a request for a lock with ``session=``. A call that has succeeded on another member must not take effect
again, even after its caller has undone it. etcd executes such requests only some of the time, so the fault is a weaker
test there.

With ``--tokens``, authentication is on, and the workers log in as a user whose tokens expire within two seconds. There
is no TLS, because the proxy has to read the requests.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
import time
from itertools import groupby, islice
from pathlib import Path

from tests.campaigns.chaos.campaign import Campaign
from tests.campaigns.chaos.names import OVERFILLED
from tests.campaigns.chaos.planted import BUGS
from tests.campaigns.summary import print_summary
from tests.compatibility.released.checkout import V0_4, checkout
from tests.support.as_user import TOKEN_KINDS
from tests.support.clusters import OURS
from tests.support.etcd import newest

VIOLATIONS_SHOWN = 3
"""For each check."""


def run(options: argparse.Namespace, planted: str = "") -> bool:
    """Run one campaign; return whether it was clean or, with a planted bug, whether the right check failed."""
    program = OURS if options.server == "kvserver" else (newest().etcd,)
    server = "kvserver" if options.server == "kvserver" else f"etcd {newest().version}"
    if options.tokens:
        server += f", with users and {'JWT' if options.tokens == 'jwt' else options.tokens} tokens"
    directory = Path(tempfile.mkdtemp(prefix="chaos-"))
    print(
        f"{planted or 'chaos'} on {server}, seed {options.seed}; logs in {directory} stay after a failure", flush=True
    )
    began, cpu_before = time.monotonic(), sum(os.times()[:4])
    library = str(checkout(V0_4)) if options.released else ""
    campaign = Campaign(
        directory, options.seed, program=program, tokens=options.tokens, planted=planted, library=library
    )
    history = campaign.run(options.seconds)
    seconds, violations = time.monotonic() - began, history.violations()
    print(history)
    for _, found in groupby(sorted(violations), key=lambda violation: violation.partition(":")[0]):
        print(*islice(found, VIOLATIONS_SHOWN), sep="\n")
    expected = OVERFILLED if options.released else ""
    if planted:
        expected = BUGS[planted].check
    passed = any(found.startswith(expected) for found in violations) if expected else not violations
    verdict = ("caught" if passed else "NOT CAUGHT") if expected else ("clean" if passed else "FAILED")
    cores = (sum(os.times()[:4]) - cpu_before) / seconds
    print(f"{verdict}: {len(violations)} violations in {seconds:.0f} s, using {cores:.2f} cores")
    print_summary(
        f"{history.faults.total():,} faults and {len(history.writes):,} checked writes on {server}; "
        f"{len(violations)} violations"
    )
    if passed:
        shutil.rmtree(directory)
    return passed


def main() -> int:
    """Run."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.chaos", description=__doc__)
    parser.add_argument(
        "--seconds", type=float, help="duration of the faults (default: 1800; --planted: 30, --released: 60)"
    )
    parser.add_argument("--seed", type=int, default=int(time.time()) % 100_000, help="of the faults (default: random)")
    parser.add_argument("--server", choices=["kvserver", "etcd"], default="kvserver")
    parser.add_argument("--tokens", choices=TOKEN_KINDS, default="", help="enable authentication with such tokens")
    parser.add_argument("--planted", nargs="*", choices=BUGS, help="one run for each of these bugs (default: all)")
    parser.add_argument(
        "--released", action="store_true", help="interrupt release 0.4.0, whose overfilled semaphore must be caught"
    )
    options = parser.parse_args()
    if options.released and options.tokens:
        parser.error("--released runs without authentication: omit --tokens")
    if options.seconds is None:
        usual = 1800 if options.planted is None else 30
        options.seconds = 60 if options.released else usual
    runs = [""] if options.planted is None else options.planted or BUGS
    passed = [run(options, planted) for planted in runs]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
