"""Ways to use an embedded store from a test: a client, ``kvctl`` or another program."""

from __future__ import annotations

import io
import os
import subprocess
from pathlib import Path

from recipes.ctl.cli import main
from recipes.sync import Client
from tests.platforms.pythons import ROOT
from tests.support.embedded import is_running, log_of
from tests.support.waiting import until


def client(data_dir: Path) -> Client:
    return Client(f"embedded:{data_dir}", timeout=60)


def run(*command: str) -> str:
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def wait_for_exit(data_dir: Path) -> None:
    until(lambda: not is_running(data_dir), lambda: f"the server is still running:\n{log_of(data_dir)}")


def kvctl(endpoint: Path | str, *arguments: str, **variables: str) -> tuple[int, str, str]:
    output = io.BytesIO()
    errors = io.BytesIO()
    environ = {**os.environ, "KVCTL_ENDPOINTS": f"embedded:{endpoint}", "KVCTL_COMMAND_TIMEOUT": "60s", **variables}
    code = main(arguments, io.BytesIO(), output, errors, environ)
    return code, output.getvalue().decode(), errors.getvalue().decode()
