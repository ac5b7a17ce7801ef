"""Makes the other Pythons in the user's cache directory: interpreters by micromamba, their packages by uv."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

from tests import CACHE

ROOT = Path(__file__).resolve().parents[2]

LATER_VERSIONS = ("3.12", "3.13", "3.14", "3.15")
NEWEST_VERSION = LATER_VERSIONS[-1]
WINDOWS_VERSION = "3.11"

_DEVELOPERS_EXTRAS = ("test", "dev", "pyright", "bench", "docs", "frameworks", "servers")

_CONSTRAINTS = f"--constraints={(ROOT / '.ci' / 'constraints.txt').as_uri()}"

_LINKER = "x86_64-w64-mingw32-ld"

_WINE = ("setarch", "--addr-no-randomize", "wine")
"""Debian's Wine has no preloader, so a randomly placed heap can cover the page at 0x7ffe0000 that Windows reserves.

That process then fails to start, and its parent gets WinError 1359. Child processes inherit the setting.
"""


class SetupError(Exception):
    """A Python cannot be made; the text says what is missing, or what failed."""


@dataclass(frozen=True, slots=True)
class Interpreter:
    """How to start a Python in which this checkout is installed."""

    command: tuple[str, ...]
    environment: Mapping[str, str]


def of_version(version: str) -> Interpreter:
    """Return conda-forge's build of a Python version."""
    home = CACHE / f"python-{version}"
    _make_once(home, lambda: _fetch(home / "base", version))
    python = home / "base" / "bin" / "python"
    _install(f"--python={python}", _CONSTRAINTS)
    return Interpreter((str(python),), os.environ)


def oldest() -> Interpreter:
    """Return this Python with the oldest version of each dependency and extra that the project allows."""
    return _pinned("oldest", oldest_versions())


def protobuf5() -> Interpreter:
    """Return this Python with the line of protobuf between the oldest and the one that developers have."""
    return _pinned("protobuf5", {"protobuf": "5.29.*"})


def protobuf_newest() -> Interpreter:
    """Return this Python with the newest protobuf, which the pinned code generator excludes for developers."""
    return _pinned("protobuf-newest", {"protobuf": ""})


def oldest_versions() -> dict[str, str]:
    """Return the declared minimum of each package that users install."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = [group for name, group in project["optional-dependencies"].items() if name not in _DEVELOPERS_EXTRAS]
    minimum = re.compile(r"([\w-]+)(?:\[\w+\])?>=([\w.]+)")
    return dict(minimum.match(line).groups() for line in chain(project["dependencies"], *extras))


def _pinned(name: str, versions: Mapping[str, str]) -> Interpreter:
    home = CACHE / f"packages-{name}"
    _make_once(home, lambda: _run(sys.executable, "-m", "venv", "--without-pip", home / "venv"))
    pins = {package: f"{package}=={version}" if version else package for package, version in versions.items()}
    # Test tools declare narrower ranges of these two than the project does.
    overrides = [pins.pop(package) for package in ("protobuf", "grpcio") if package in pins]
    (home / "overrides.txt").write_text("\n".join(overrides))
    (home / "constraints.txt").write_text("\n".join(pins.values()))
    python = home / "venv" / "bin" / "python"
    _install(f"--python={python}", f"--overrides={home / 'overrides.txt'}", f"--constraints={home / 'constraints.txt'}")
    # The anyio that suits the oldest typing-extensions has a pytest plugin that no longer loads. No test needs it.
    return Interpreter((str(python),), {**os.environ, "PYTEST_ADDOPTS": "-p no:anyio"})


def windows() -> Interpreter:
    """Return a virtual environment of Python for Windows, run by Wine."""
    _require("wine", "Debian's packages wine and wine64")
    home = CACHE / f"python-{WINDOWS_VERSION}-windows"
    environment = {
        **os.environ,
        "WINEPREFIX": str(home / "prefix"),
        "WINEDEBUG": "-all",
        "WINEDLLOVERRIDES": "ucrtbase=b;mscoree,mshtml,winemenubuilder.exe=",  # Wine's C library; no .NET, no menus
        "PYTHONPYCACHEPREFIX": f"Z:{home / 'compiled'}",
    }

    def make() -> None:
        _fetch(home / "base", WINDOWS_VERSION, "--platform=win-64")
        _run(*_WINE, "winecfg", "-v", "win10", environment=environment)
        _add_random_library(home / "prefix" / "drive_c" / "windows" / "system32")
        _run(
            *_WINE,
            home / "base" / "python.exe",
            "-m",
            "venv",
            "--without-pip",
            f"Z:{home / 'venv'}",
            environment=environment,
        )

    _make_once(home, make)
    environment["WINEDLLOVERRIDES"] += ";mountmgr.sys="  # each stat() would ask it, and take four times as long
    packages = home / "venv" / "Lib" / "site-packages"
    _install(f"--target={packages}", "--python-platform=windows", f"--python-version={WINDOWS_VERSION}", _CONSTRAINTS)
    return Interpreter((*_WINE, str(home / "venv" / "Scripts" / "python.exe")), environment)


def _add_random_library(system: Path) -> None:
    """Give Wine 8 the random bytes that extensions written in Rust import, by forwarding to the older call."""
    library = system / "bcryptprimitives.dll"
    if library.exists():
        return
    _require(_LINKER, "Debian's package binutils-mingw-w64-x86-64")
    exports = library.with_suffix(".def")
    exports.write_text("EXPORTS\nProcessPrng = advapi32.SystemFunction036\n")
    _run(_LINKER, "--shared", "--entry=0", "-o", library, exports)


def _make_once(home: Path, make: Callable[[], None]) -> None:
    """Fill a directory unless that was done; what an interrupted attempt left is removed."""
    done = home / "complete"
    if not done.exists():
        shutil.rmtree(home, ignore_errors=True)
        home.mkdir(parents=True)
        make()
        done.touch()


def _fetch(prefix: Path, version: str, *options: str) -> None:
    _require("micromamba", "it as its manual says")
    _run("micromamba", "create", "--yes", "--channel=conda-forge", f"--prefix={prefix}", *options, f"python={version}")


def _install(*where: str) -> None:
    _run(sys.executable, "-m", "uv", "pip", "install", *where, "--editable", f"{ROOT}[dev]")


def _require(program: str, source: str) -> None:
    if shutil.which(program) is None:
        raise SetupError(f"{program} is missing: install {source}")


def _run(*command: str | Path, environment: Mapping[str, str] | None = None) -> None:
    done = subprocess.run(command, env=environment, input="", capture_output=True, errors="replace", check=False)
    if done.returncode:
        raise SetupError(f"{' '.join(map(str, command))} ended with {done.returncode}:\n{done.stdout}{done.stderr}")
