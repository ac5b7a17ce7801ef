"""Builds the Go programs beside this file, each once for its sources, into the user's cache directory.

``python -m tests.compatibility.foreign.build NAME`` builds one beforehand.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests import CACHE

SOURCES = {
    "go": "Go 1.26 or newer, from https://go.dev/dl",
    "micromamba": "see https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html",
}


def require(*names: str) -> None:
    """End the command unless these programs are at hand, and say how to get the missing ones."""
    missing = [f"this needs `{name}` on the PATH: {SOURCES[name]}" for name in names if shutil.which(name) is None]
    if missing:
        raise SystemExit("\n".join(missing))


def place(name: str) -> Path:
    """Return where the program of the folder ``name`` is once it is built from the sources as they are."""
    folder = Path(__file__).parent / name
    files = sorted([*folder.glob("*.go"), *folder.glob("go.*")])
    sources = hashlib.sha256(b"".join(path.read_bytes() for path in files)).hexdigest()
    return CACHE / f"{name}-{sources[:16]}"


def build(name: str, go: str) -> None:
    """Build a program; of a folder with Go tests, the one that runs them.

    Raises:
        subprocess.CalledProcessError: the build failed.
    """
    built = place(name)
    CACHE.mkdir(parents=True, exist_ok=True)
    fresh = built.with_suffix(f".{os.getpid()}")
    folder = Path(__file__).parent / name
    how = ["test", "-c", "-vet=off", "-ldflags=-w"] if any(folder.glob("*_test.go")) else ["build"]
    print(f"Compiling {folder}; the first time takes minutes.", flush=True)
    subprocess.run([go, *how, "-o", str(fresh), "."], cwd=folder, check=True)
    os.replace(fresh, built)


def program(name: str) -> str:
    """Return the path of the program in the folder ``name``; the test is skipped where there is no Go."""
    built = place(name)
    if not built.exists():
        go = shutil.which("go")
        if go is None:
            pytest.skip("this program is written in Go, which is not at hand")
        build(name, go)
    return str(built)


if __name__ == "__main__":
    require("go")
    program(sys.argv[1])
