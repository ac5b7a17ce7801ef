"""``kvctl serve`` and ``role grant-service`` set Django up for a project whose handlers import models."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from recipes.sync import Client, Queue
from recipes.testing import EmbeddedNode

pytest.importorskip("django")
pytestmark = [pytest.mark.processes, pytest.mark.slow]

SERVICE = 'from recipes.sync import Service\nsvc = Service("site", include=["tasks"])\n'
MODELS = "from django.contrib.contenttypes.models import ContentType\n"
TASKS = """
from service import svc

@svc.task
def work():
    print(ContentType._meta.label, flush=True)
"""


def kvctl(project: Path, service: str, *arguments: str, **variables: str) -> subprocess.Popen[str]:
    (project / "settings.py").write_text('INSTALLED_APPS = ["django.contrib.contenttypes"]')
    (project / "service.py").write_text(service)
    (project / "tasks.py").write_text(MODELS + TASKS)
    environment = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
    return subprocess.Popen(
        [sys.executable, "-m", "recipes.ctl", *arguments],
        cwd=project,
        env=environment | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def test_kvctl_serve_runs_a_task_that_imports_django_models(tmp_path: Path) -> None:
    with EmbeddedNode() as node, Client(node.endpoint, timeout=30) as kv:
        Queue(kv, "site.work").put({})
        arguments = ["serve", "service:svc", f"--endpoints={node.endpoint}"]
        with kvctl(tmp_path, SERVICE, *arguments, DJANGO_SETTINGS_MODULE="settings") as worker:
            try:
                output = worker.stdout.readline()
            finally:
                worker.kill()
            assert output == "contenttypes.ContentType\n", worker.stderr.read()


def test_kvctl_role_grant_can_import_a_service_module_that_sets_its_own_django_settings(tmp_path: Path) -> None:
    service = 'import os\nos.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")\n' + SERVICE
    output, errors = kvctl(tmp_path, service, "role", "grant-service", "site", "service:svc", "--dry-run").communicate()
    assert "site.work" in output, errors


@pytest.mark.parametrize(
    ("service", "variables", "fix"),
    [
        (SERVICE, {}, "service needs Django: set DJANGO_SETTINGS_MODULE"),
        (MODELS + SERVICE, {"DJANGO_SETTINGS_MODULE": "settings"}, "move model imports to modules in include="),
    ],
    ids=["no settings", "early import"],
)
def test_kvctl_names_the_fix_when_a_service_import_needs_django_setup(
    tmp_path: Path, service: str, variables: dict[str, str], fix: str
) -> None:
    process = kvctl(tmp_path, service, "serve", "service:svc", **variables)
    assert fix in process.communicate()[1]
    assert process.returncode
