"""``python -m tests.campaigns.frameworks``: Celery beat, uvicorn, gunicorn and Django as real processes, under faults.

Exits with 1 if a scenario fails.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
import traceback
from functools import partial
from pathlib import Path

from tests.campaigns.frameworks import web
from tests.campaigns.frameworks.beat import beat
from tests.campaigns.frameworks.django_commands import django
from tests.campaigns.frameworks.stage import staged

SCENARIOS = {
    "beat": beat,
    "uvicorn": web.uvicorn,
    "gunicorn": web.gunicorn,
    "preload": web.preload,
    "one-worker": partial(web.gunicorn, workers=1),
    "django": django,
}


def main() -> int:
    """Run the scenarios one after the other."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.frameworks", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=SCENARIOS, default=SCENARIOS, help="the scenarios (default: all)")
    failed = False
    for name in parser.parse_args().only:
        directory = Path(tempfile.mkdtemp(prefix=f"frameworks-{name}-"))
        try:
            with staged(directory) as stage:
                print(f"{name}: {SCENARIOS[name](stage)}", flush=True)
        except Exception:
            traceback.print_exc()
            print(f"{name}: FAILED; the logs are in {directory}", flush=True)
            failed = True
        else:
            shutil.rmtree(directory)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
