"""The files that people deploy with: every flag in them is understood, and the members they start belong together."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import yaml

from kvserver.cluster.bootstrap.cluster_dir import ClusterDir
from kvserver.config import Config
from kvserver.config.join_flags import founders_expected
from kvserver.errors import TROUBLESHOOTING
from kvserver.node.start.bootstrap import found
from tests.kvserver.cluster.machines import exported
from tests.kvserver.deployment_files import CONTAINERFILE, DEPLOY, ROOT

SCRIPTS = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]


def entrypoint() -> list[str]:
    """Return the command that the image runs."""
    [command] = re.findall(r"^ENTRYPOINT (.*)$", CONTAINERFILE.read_text(), re.MULTILINE)
    words: list[str] = json.loads(command)
    return words


def check_cluster(members: list[Config], *, size: int) -> None:
    """Check that some configurations found one cluster together."""
    assert len(members) == size
    assert not [notice for member in members for notice in member.notices]
    identities = [found(member, None) for member in members]
    assert len({identity.cluster_id for identity in identities}) == 1
    assert {identity.member_id for identity in identities} == {one.member_id for one in identities[0].founders}
    assert len({member.advertise_client_urls for member in members}) == size


def check_joining(config: Config, hosts: list[str], environment: dict[str, str], tmp_path: Path) -> None:
    """Check that a line founds a cluster of these hosts, and that the variables name the files of admin.env."""
    assert (list(config.join), founders_expected(config), config.notices) == (hosts, 3, ())
    home = ClusterDir(tmp_path)
    home.write_admin_env(["https://127.0.0.1:2379"])
    assert exported(home.admin_env.read_text().replace(str(tmp_path), config.data_dir)).items() <= environment.items()


def test_compose_file_bootstraps_one_cluster(tmp_path: Path) -> None:
    compose = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
    ports = set()
    for name, service in compose["services"].items():
        config = Config.load([*entrypoint()[1:], *service["command"]], service["environment"])
        check_joining(config, list(compose["services"]), service["environment"], tmp_path)
        [secret] = service["secrets"]
        assert config.token_file == f"/run/secrets/{secret}"
        assert secret in compose["secrets"]
        [volume] = service["volumes"]
        assert volume == f"{name}:{config.data_dir}"
        assert name in compose["volumes"]
        [published] = service["ports"]
        ports.add(published)
        assert published.endswith(":2379")
        assert service["healthcheck"]["test"][1] in SCRIPTS
        assert (DEPLOY / service["build"]["context"] / service["build"]["dockerfile"]).resolve() == CONTAINERFILE
    assert len(ports) == 3


def test_container_image_copies_every_file_that_the_package_build_needs() -> None:
    """Whatever the package is built from is copied into the build, and not held back by the ignore file."""
    copied = " ".join(re.findall(r"^COPY (?!--)(.*) \S+$", CONTAINERFILE.read_text(), re.MULTILINE)).split()
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    packages = [name.rstrip("*") for name in project["tool"]["setuptools"]["packages"]["find"]["include"]]
    needed = ["pyproject.toml", project["project"]["readme"], *project["project"]["license-files"], *packages]
    needed.append(TROUBLESHOOTING)
    assert sorted(copied) == sorted(needed)
    ignored = (DEPLOY / "Containerfile.dockerignore").read_text().splitlines()
    assert {f"!{name}" for name in needed} <= set(ignored)
    assert entrypoint()[0] in SCRIPTS


def test_stateful_set_bootstraps_one_cluster(tmp_path: Path) -> None:
    documents = list(yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text()))
    [stateful] = [each for each in documents if each["kind"] == "StatefulSet"]
    services = {each["metadata"]["name"]: each["spec"] for each in documents if each["kind"] == "Service"}
    pod = stateful["spec"]["template"]["spec"]
    [container] = pod["containers"]
    names = [f"{stateful['metadata']['name']}-{number}" for number in range(stateful["spec"]["replicas"])]
    hosts = [f"{name}.{stateful['spec']['serviceName']}" for name in names]
    environment = {each["name"]: each.get("value", "") for each in container["env"]}
    ports = {each["name"]: each["containerPort"] for each in container["ports"]}
    for name, host in zip(names, hosts, strict=True):
        arguments = [word.replace("$(POD)", name).replace("$(NAMESPACE)", "shop") for word in container["args"]]
        config = Config.load([*entrypoint()[1:], *arguments], environment)
        check_joining(config, hosts, environment, tmp_path)
        assert config.initial_advertise_peer_urls == (f"https://{host}:2380",)
        mounts = [each["mountPath"] for each in container["volumeMounts"]]
        assert mounts == [config.data_dir, str(Path(config.token_file).parent)]
        for probe in ("startupProbe", "readinessProbe", "livenessProbe"):
            assert config.listen_metrics_urls == (f"http://0.0.0.0:{ports[container[probe]['httpGet']['port']]}",)
    assert services[stateful["spec"]["serviceName"]]["publishNotReadyAddresses"]
    labels = stateful["spec"]["template"]["metadata"]["labels"]
    assert all(service["selector"] == labels for service in services.values())
    user = re.search(r"--uid (\d+)", CONTAINERFILE.read_text())
    assert user is not None
    assert pod["securityContext"]["runAsUser"] == int(user[1])


def test_generated_systemd_unit_starts_the_same_executable_that_generated_it(tmp_path: Path) -> None:
    program = Path(sys.executable).with_name("kvserver")
    unit = subprocess.run([program, "systemd-unit"], capture_output=True, text=True, timeout=30, check=True).stdout
    assert f"ExecStart={program}\n" in unit
    if shutil.which("systemd-analyze"):
        (tmp_path / "kvserver.service").write_text(unit)
        command = ["systemd-analyze", "verify", str(tmp_path / "kvserver.service")]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert "kvserver.service" not in done.stderr


def test_documented_environment_files_bootstrap_one_cluster() -> None:
    page = (ROOT / "docs/how-to/secure-a-cluster.md").read_text()
    [environment] = re.findall(r"<<END\n(.*?)END", page, re.DOTALL)
    members = []
    for number in (1, 2, 3):
        own = environment.replace("$NAME", f"node{number}").replace("$ADDRESS", f"10.0.0.{number}")
        members.append(Config.load([], dict(line.split("=", 1) for line in own.splitlines())))
    check_cluster(members, size=3)
