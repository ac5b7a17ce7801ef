"""The backend for ``django.tasks``: Django's own API on Python 3.12 and later, and the backport before that."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from recipes.testing import EmbeddedNode

HERE = Path(__file__).resolve().parent


@pytest.mark.processes
@pytest.mark.skipif(not find_spec("django"), reason="needs Django")
def test_django_task_backend_meets_the_contract(node: EmbeddedNode) -> None:
    command = [sys.executable, "-m", "pytest", "-q", "--noconftest", "-pno:cacheprovider", HERE / "django_contract.py"]
    environment = {**os.environ, "KVCTL_ENDPOINTS": node.endpoint, "KVCTL_COMMAND_TIMEOUT": "30s"}
    ended = subprocess.run(command, cwd=HERE.parents[2], env=environment, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
