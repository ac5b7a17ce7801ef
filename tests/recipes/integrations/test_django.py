"""The backend for ``django.tasks``: Django's own API on Python 3.12 and later, and the backport before that."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from recipes.testing import EmbeddedNode

pytestmark = pytest.mark.slow

HERE = Path(__file__).resolve().parent


@pytest.mark.processes
@pytest.mark.skipif(not find_spec("django"), reason="needs Django")
def test_django_task_backend_meets_the_contract(node: EmbeddedNode) -> None:
    command = [sys.executable, "-m", "pytest", "-q", "--noconftest", "-pno:cacheprovider", HERE / "django_contract.py"]
    environment = {**os.environ, "KVCTL_ENDPOINTS": node.endpoint, "KVCTL_COMMAND_TIMEOUT": "30s"}
    ended = subprocess.run(command, cwd=HERE.parents[2], env=environment, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr


FORKS_IN_ANOTHER_DIRECTORY = """
import os
from django.conf import settings
from recipes.integrations.django import TaskBackend

settings.configure()
params = {"OPTIONS": {"endpoints": "embedded:data"}}
TaskBackend("default", params)
os.chdir("..")
if os.fork():
    os.wait()
else:
    print(*TaskBackend("default", params)._queues.service.client.endpoints)
"""


@pytest.mark.processes
@pytest.mark.skipif(not find_spec("django") or not hasattr(os, "fork"), reason="needs Django and fork")
def test_backend_in_a_forked_child_keeps_the_parents_store_after_chdir(tmp_path: Path) -> None:
    output = subprocess.check_output([sys.executable, "-c", FORKS_IN_ANOTHER_DIRECTORY], cwd=tmp_path, text=True)
    assert output.strip() == f"embedded:{tmp_path.resolve() / 'data'}"
