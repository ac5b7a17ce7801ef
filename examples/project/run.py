"""Migrates the database, publishes the prices, and runs the application until Ctrl-C.

It is meant for development, and uses SQLite and the embedded store, unless you set DATABASE_URL
and KVCTL_ENDPOINTS.
"""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path


def start(*command: str, **variables: str) -> subprocess.Popen[bytes]:
    environment = {"KVCTL_ENDPOINTS": "embedded:./data", **os.environ, **variables}
    directory = Path(__file__).parent
    return subprocess.Popen([sys.executable, "-m", *command], cwd=directory, env=environment)


def main() -> None:
    if start("alembic", "upgrade", "head").wait() != 0:
        sys.exit("The migration failed.")
    publish = ["config", "publish", "config/pricing-git", "prices.json", "--if-changed"]
    if start("recipes.ctl", *publish).wait() != 0:
        sys.exit("The prices were not published.")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    processes = [
        start("uvicorn", "shop.web:app", "--port=8000", "--no-access-log", PORT="8000"),
        start("uvicorn", "pricing:app", "--port=8001", "--no-access-log", PORT="8001"),
        start("recipes.ctl", "serve", "shop.service:svc"),  # the same as `kvctl serve`
    ]
    try:
        while all(process.poll() is None for process in processes):
            time.sleep(0.2)
        sys.exit("One process has ended, so the others were stopped.")
    except KeyboardInterrupt:
        # The terminal has sent Ctrl-C to them too, and a second signal would interrupt their jobs.
        for process in processes:
            process.wait()
    finally:
        for process in processes:
            process.terminate()
        for process in processes:
            process.wait()


if __name__ == "__main__":
    main()
