"""The measured process. Prints the calls by row and function as JSON, for the library that is first on its path."""

from __future__ import annotations

import json
import sys

from tests.bench.operations.meter import Meter


def main(endpoint: str, only: str) -> None:
    """Run the rows that have ``only`` in their name."""
    meter = Meter()
    meter.install()
    # Import the library only now, because it binds the clock functions that `meter.install` has just replaced.
    from tests.bench.operations.loads import ROWS, Loads

    loads = Loads(meter, endpoint)
    calls = {}
    for number, (row, load) in enumerate(ROWS.items()):
        if only in row:
            load(loads, f"row-{number}")
            calls[row] = meter.calls_per_operation()
    print(json.dumps(calls))


if __name__ == "__main__":
    main(*sys.argv[1:])
