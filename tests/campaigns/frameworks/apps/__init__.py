"""The applications that the campaign runs. Each reports what it does in a journal that all processes share."""

import json
import os
import time
from pathlib import Path

TTL = 10
DRAIN = 5


def record(event: str, value: object = None) -> None:
    """Append one line to the journal, in a single write."""
    with Path(os.environ["JOURNAL"]).open("a") as journal:
        journal.write(json.dumps([event, value, os.getpid(), time.monotonic()]) + "\n")
