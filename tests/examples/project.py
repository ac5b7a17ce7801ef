"""Runs the containers of ``examples/project`` as local processes, since the suite has no container engine."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import yaml

from tests.support.library_warnings import recording_variables
from tests.support.processes import free_port

PROJECT = Path(__file__).resolve().parents[2] / "examples/project"
SERVICES = yaml.safe_load((PROJECT / "compose.yaml").read_text())["services"]
SECONDS_MAX = 200


def copy_project(directory: Path) -> None:
    """Copy the project, without what a run in the checkout may have left."""
    leftovers = shutil.ignore_patterns(".*", "__pycache__", "cache", "data", "shop.db*", "wheels")
    shutil.copytree(PROJECT, directory, ignore=leftovers, dirs_exist_ok=True)


def build_image(directory: Path) -> Path:
    """Fill a directory with only those files that the Containerfile copies to its working directory."""
    directory.mkdir()
    lines = (PROJECT / "Containerfile").read_text().splitlines()
    for _, *sources, target in [line.split() for line in lines if line.startswith("COPY")]:
        if target.startswith("/"):
            continue
        for source in sources:
            copy = shutil.copytree if (PROJECT / source).is_dir() else shutil.copy
            copy(PROJECT / source, directory / target)
    return directory


class Containers:
    """The services of the Compose file, on loopback ports. Their standard output goes to the file ``output``."""

    def __init__(self, directory: Path, database_url: str, cleanup: ExitStack) -> None:
        self.endpoint = f"127.0.0.1:{free_port()}"
        self.output = directory / "output"
        self._data_dir = directory / "data"
        self._database_url = database_url
        self._cleanup = cleanup

    def _environment(self, service: str) -> dict[str, str]:
        local = {"KVCTL_ENDPOINTS": self.endpoint, "DATABASE_URL": self._database_url}
        declared = {name: local[name] for name in SERVICES[service].get("environment", ())}
        return {
            "PATH": str(Path(sys.executable).parent),
            "KVCTL_COMMAND_TIMEOUT": "60s",
            **recording_variables(),
            **declared,
        }

    def start(self, service: str, image: Path, *flags: str, port: int = 0) -> subprocess.Popen[bytes]:
        """Start a service's command, which is killed at the end of the test."""
        local = {
            "--host=0.0.0.0": "--host=127.0.0.1",
            "--port=8000": f"--port={port}",
            "--probes=9464": f"--probes=127.0.0.1:{free_port()}",
            "--data-dir=/data": f"--data-dir={self._data_dir}",
            "--listen-client-urls=http://0.0.0.0:2379": f"--listen-client-urls=http://{self.endpoint}",
            "--advertise-client-urls=http://store:2379": f"--advertise-client-urls=http://{self.endpoint}",
        }
        command = [local.get(word, word) for word in SERVICES[service]["command"]]
        environment = {**self._environment(service), "PORT": str(port)}
        with self.output.open("a") as output:
            process = subprocess.Popen([*command, *flags], cwd=image, env=environment, stdout=output)
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)
        return process

    def run(self, image: Path, command: Sequence[str], *, exit_code: int = 0) -> str:
        """Run a command with the worker's environment, and return what it prints."""
        environment = self._environment("worker")
        done = subprocess.run(command, cwd=image, env=environment, capture_output=True, text=True, timeout=SECONDS_MAX)
        assert done.returncode == exit_code, done.stdout + done.stderr
        return done.stdout
