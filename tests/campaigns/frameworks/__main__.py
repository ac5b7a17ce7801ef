"""``python -m tests.campaigns.frameworks``: Celery beat and application servers as real processes, under faults.

Exits with 1 if a scenario fails.
"""

from __future__ import annotations

import argparse
import fnmatch
import shutil
import signal
import sys
import tempfile
import traceback
from functools import partial
from pathlib import Path

from tests.campaigns.frameworks import metrics, outage, servers, web
from tests.campaigns.frameworks.beat import beat
from tests.campaigns.frameworks.django_commands import django
from tests.campaigns.frameworks.harness import running_harness
from tests.campaigns.frameworks.tornado_deploy import rolling_deploy
from tests.campaigns.summary import print_summary

SCENARIOS = {
    "beat": beat,
    "uvicorn": web.uvicorn,
    "gunicorn": web.gunicorn,
    "preload": web.preload,
    "one-worker": partial(web.gunicorn, workers=1),
    "django": django,
    "tornado-deploy": rolling_deploy,
    **{f"sigterm/{name}": partial(servers.terminate, server=each) for name, each in servers.SERVERS.items()},
    **{
        f"outage/{name}": partial(outage.start, way=each)
        for name, each in outage.WAYS.items()
        if name != "uwsgi" or shutil.which("uwsgi")
    },
    **{
        f"sigterm-in-import/{name}": partial(outage.signal_during_import, way=each, number=signal.SIGTERM)
        for name, each in outage.SERVERS.items()
    },
    **{f"kill-master/{name}": partial(outage.kill_master, way=each) for name, each in outage.MASTERS.items()},
    **{
        f"kill-master-in-import/{name}": partial(outage.signal_during_import, way=each, number=signal.SIGKILL)
        for name, each in outage.MASTERS.items()
    },
    **{f"metrics/{name}": partial(metrics.scrape_workers, command=each) for name, each in metrics.SERVERS.items()},
    **{f"reload/{name}": partial(servers.reload, server=each) for name, each in servers.RELOADERS.items()},
    **{
        f"no-lifespan/{name}": partial(servers.skip_lifespan, server=each)
        for name, each in servers.WITHOUT_LIFESPAN.items()
    },
}


def main() -> int:
    """Run the scenarios one after the other."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.frameworks", description=__doc__)
    parser.add_argument(
        "--only", nargs="+", default=["*"], help="names or patterns, such as 'sigterm/*' (default: all)"
    )
    patterns = parser.parse_args().only
    if unknown := [pattern for pattern in patterns if not fnmatch.filter(SCENARIOS, pattern)]:
        parser.error(f"no scenario matches {unknown[0]!r}; choose from {', '.join(SCENARIOS)}")
    names = [name for pattern in patterns for name in fnmatch.filter(SCENARIOS, pattern)]
    passed = []
    for name in names:
        directory = Path(tempfile.mkdtemp(prefix=f"frameworks-{name.replace('/', '-')}-"))
        try:
            with running_harness(directory) as harness:
                print(f"{name}: {SCENARIOS[name](harness)}", flush=True)
        except Exception:
            traceback.print_exc()
            print(f"{name}: FAILED; the logs are in {directory}", flush=True)
        else:
            passed.append(name)
            shutil.rmtree(directory)
    print_summary(
        f"{len(passed)} of {len(names)} scenarios passed; a running job survived SIGTERM in "
        f"{len(fnmatch.filter(passed, 'sigterm/*'))} setups, and a reload in {len(fnmatch.filter(passed, 'reload/*'))}"
    )
    return int(passed != names)


if __name__ == "__main__":
    sys.exit(main())
