"""The image of ``examples/deploy/Containerfile``, made without a registry: Debian's Python stands for its base."""

from __future__ import annotations

import hashlib
import json
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.foreign.containers.programs import Programs
from tests.test_deployment import ROOT, entrypoint

ADD_USER = "useradd --uid 10001 --no-create-home kvserver && install --directory --owner=kvserver --mode=700 /data"


def _install(work: Path) -> None:
    """Make ``opt/kvserver`` in a folder, as it has to be at the root."""
    source, venv = work / "source", work / "opt/kvserver"
    for package in ("kvserver", "recipes"):
        shutil.copytree(ROOT / package, source / package, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    subprocess.run(["/usr/bin/python3", "-m", "venv", "--without-pip", venv], check=True)
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "--python", venv / "bin/python"]
    subprocess.run([*pip, "install", "-q", source], check=True)
    for script in venv.glob("bin/kv*"):
        script.write_text(script.read_text().replace(str(work), ""))


def build(programs: Programs, archive: Path, tag: str) -> None:
    """Write an archive of the image, and of ``pause:1``, which holds a pod's namespaces."""
    settings = {
        tag: {
            "User": "10001",
            "WorkingDir": "/data",
            "Env": ["PATH=/opt/kvserver/bin:/usr/bin"],
            "Entrypoint": entrypoint(),
        },
        "pause:1": {"Entrypoint": ["/usr/bin/sleep", "infinity"]},
    }
    with tempfile.TemporaryDirectory() as folder:
        work = Path(folder)
        _install(work)
        image = work / "image"
        image.mkdir()
        base = programs.small_debian("python3", ADD_USER)
        parts = ["-C", base, "--exclude=./dev/*", ".", "-C", work, "./opt/kvserver"]
        subprocess.run(["tar", "cf", image / "layer.tar", *parts], check=True)
        with (image / "layer.tar").open("rb") as layer:
            layers = {"type": "layers", "diff_ids": [f"sha256:{hashlib.file_digest(layer, 'sha256').hexdigest()}"]}
        machine = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
        manifest = []
        for number, (name, config) in enumerate(settings.items()):
            described = {"architecture": machine, "os": "linux", "config": config, "rootfs": layers}
            (image / f"{number}.json").write_text(json.dumps(described))
            manifest.append({"Config": f"{number}.json", "RepoTags": [name], "Layers": ["layer.tar"]})
        (image / "manifest.json").write_text(json.dumps(manifest))
        with tarfile.open(archive, "w") as out:
            for file in image.iterdir():
                out.add(file, file.name)
