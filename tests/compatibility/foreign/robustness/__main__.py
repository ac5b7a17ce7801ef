"""The checkers of etcd's robustness suite judge kvserver. A campaign that was stopped goes on where it was."""

from __future__ import annotations

import argparse
import signal
import sys
from contextlib import closing
from pathlib import Path

from tests.campaigns.summary import print_summary
from tests.compatibility.foreign.build import program, require
from tests.compatibility.foreign.robustness.campaign import RobustnessCampaign, folder_of_this_code, results_in
from tests.compatibility.foreign.robustness.planted import BUGS
from tests.compatibility.foreign.robustness.results import FAILING, summary


def main() -> int:
    """Run the command; return 0 if the planted bugs were caught, enough runs were clean and none failed."""
    parser = argparse.ArgumentParser(prog="python -m tests.compatibility.foreign.robustness", description=__doc__)
    parser.add_argument("--runs", type=int, default=52, help="clean runs to reach; 0 only sums up those so far")
    parser.add_argument("--jobs", type=int, default=2, help="runs at a time")
    parser.add_argument("--fault", default="", help="only this one of faults_test.go")
    parser.add_argument("--folder", type=Path, help="of the campaign; by default one for each state of the code")
    options = parser.parse_args()
    if options.jobs < 1:
        parser.error("--jobs must be 1 or more")
    folder = (options.folder or folder_of_this_code() / (options.fault or "all")).resolve()
    print(f"The campaign in {folder} has {len(results_in(folder))} runs so far.", flush=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if options.runs:
        require("go")
        campaign = RobustnessCampaign(folder, program("robustness"))
        try:
            if not all(map(campaign.catches, BUGS)):
                return 1
            with closing(campaign.run(options.runs, options.jobs, options.fault)) as coming:
                for result in coming:
                    print(f"run {result.number:<4} {result}", flush=True)
        except KeyboardInterrupt:
            print("Stopped. The same command goes on from here.")
    results = results_in(folder)
    print(summary(results))
    failed = [result for result in results if result.verdict in FAILING]
    for result in failed:
        print(f"{folder}/run-{result.number}: {result}")
    clean = [result for result in results if result.verdict == "clean"]
    if len(clean) < options.runs:
        print(f"Only {len(clean)} of {options.runs} clean runs. If many are slow, take fewer jobs or an idle machine.")
    uncounted = len(results) - len(clean) - len(failed)
    print_summary(
        f"{len(clean)} clean runs with {sum(sum(result.answered) for result in clean):,} requests and "
        f"{sum(result.leaders - 1 for result in clean)} leader changes; {len(failed)} failed"
        + (f", and {uncounted} did not count" if uncounted else "")
    )
    return 1 if failed or len(clean) < options.runs else 0


if __name__ == "__main__":
    sys.exit(main())
