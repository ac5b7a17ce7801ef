"""``examples/project`` passes its own tests, and its manifests agree. A walkthrough covers its ``run.py``."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from recipes.testing import EmbeddedNode
from tests.examples.project import PROJECT, SECONDS_MAX, SERVICES, copy_project

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.only_warnings]


def test_copy_of_the_project_passes_its_own_tests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("fastapi")
    copy_project(tmp_path)
    # The copied project needs none of the pytest plugins that are installed here.
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    subprocess.run([sys.executable, "-m", "pytest", "-q"], cwd=tmp_path, timeout=SECONDS_MAX, check=True)
    assert not (tmp_path / "shop.db").exists(), "the tests used the development database"


def test_plan_has_no_warning_or_advice_for_either_service(tmp_path: Path, kv_node: EmbeddedNode) -> None:
    pytest.importorskip("fastapi")
    copy_project(tmp_path)
    environment = os.environ | {"KVCTL_ENDPOINTS": kv_node.endpoint, "KVCTL_COMMAND_TIMEOUT": "60s"}
    environment["DATABASE_URL"] = f"sqlite:///{tmp_path}/shop.db"

    def run(*words: str) -> bytes:
        command = [sys.executable, "-m", *words]
        return subprocess.check_output(command, cwd=tmp_path, env=environment, timeout=SECONDS_MAX)

    run("alembic", "upgrade", "head")
    run("recipes.ctl", *SERVICES["prices"]["command"][1:])
    for target in ("shop.web:svc", "pricing:svc"):
        plan = json.loads(run("recipes.ctl", "plan", "--strict", target, "-w", "json"))
        assert (plan["warnings"], plan["advice"]) == ([], [])
        assert {one["subject"] for one in plan["unchecked"]} <= {"the previous release", "service 'pricing'"}


def test_kubernetes_manifest_runs_the_plan_and_the_commands_of_the_compose_file() -> None:
    resources = yaml.safe_load_all((PROJECT / "kubernetes.yaml").read_text())
    pods = [resource["spec"]["template"]["spec"] for resource in resources if resource["kind"] != "ConfigMap"]
    containers = [each for pod in pods for each in pod.get("initContainers", []) + pod["containers"]]
    commands = {each["name"]: each["command"] for each in containers}
    assert commands.pop("plan") == ["kvctl", "plan", "--strict", "shop.web:svc"]
    assert commands.pop("plan-pricing") == ["kvctl", "plan", "--strict", "pricing:svc"]
    assert commands == {name: SERVICES[name]["command"] for name in ("migrate", "prices", "web", "worker", "pricing")}


@pytest.mark.parametrize("manifest", ["project", "deploy"])
def test_example_pods_satisfy_the_restricted_pod_security_standard(manifest: str) -> None:
    resources = yaml.safe_load_all((PROJECT.parent / manifest / "kubernetes.yaml").read_text())
    pods = [each["spec"]["template"]["spec"] for each in resources if "template" in each.get("spec", {})]
    assert pods
    for pod in pods:
        assert {kind for volume in pod["volumes"] for kind in volume} <= {"name", "secret", "emptyDir"}
        for container in pod.get("initContainers", []) + pod["containers"]:
            context = pod["securityContext"] | container["securityContext"]
            assert context["runAsNonRoot"]
            assert context["seccompProfile"] == {"type": "RuntimeDefault"}
            assert context["allowPrivilegeEscalation"] is False
            assert context["capabilities"] == {"drop": ["ALL"]}
