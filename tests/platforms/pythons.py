"""Makes the other Pythons in the user's cache directory: interpreters by micromamba, their packages by uv."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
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
ARM64_VERSION = sysconfig.get_python_version()
"""The running version, so that this Python can compile the bytecode, which is slow under emulation."""

ARM64_EMULATOR = "qemu-aarch64-static"
_ARM64_GLIBC = "2.34"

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


def executable_of(version: str) -> Path:
    """Return conda-forge's build of a Python version."""
    home = CACHE / f"python-{version}"
    _make_once(home, lambda: _fetch(home / "base", version))
    return home / "base" / "bin" / "python"


def of_version(version: str) -> Interpreter:
    """Return a Python version with the packages that developers have."""
    python = executable_of(version)
    _install(f"--python={python}", _CONSTRAINTS, extras="[dev,frameworks]")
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
    # Some test tools require narrower ranges of protobuf and grpcio than the project does, so these pins override
    # theirs.
    overrides = [pins.pop(package) for package in ("protobuf", "grpcio") if package in pins]
    (home / "overrides.txt").write_text("\n".join(overrides))
    (home / "constraints.txt").write_text("\n".join(pins.values()))
    python = home / "venv" / "bin" / "python"
    limits = f"--overrides={home / 'overrides.txt'}", f"--constraints={home / 'constraints.txt'}"
    # The "frameworks" extra cannot be installed as a whole, because its Flask conflicts with the oldest supported
    # Jinja.
    _install(f"--python={python}", *limits, "fastapi", "uvicorn", "gunicorn")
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
        # Use Wine's own C library, and disable .NET, the HTML engine and the menu builder.
        "WINEDLLOVERRIDES": "ucrtbase=b;mscoree,mshtml,winemenubuilder.exe=",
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
    # Disable Wine's mount manager. Each stat() call would query it, and take four times as long.
    environment["WINEDLLOVERRIDES"] += ";mountmgr.sys="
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


def arm64() -> Interpreter:
    """Return a virtual environment of Python for 64-bit ARM, run by qemu. It has the package without its extras.

    The kernel cannot start an ARM program unless qemu is registered with binfmt_misc, which affects the whole machine.
    So the environment's ``python`` is a script that starts qemu. It passes its own path as ``argv[0]``, which becomes
    ``sys.executable``, and so child processes such as the embedded server start through the script too.
    """
    _require(ARM64_EMULATOR, "Debian's package qemu-user-static")
    home = CACHE / f"python-{ARM64_VERSION}-arm64"
    base = home / "base"
    scripts = home / "venv" / "bin"
    packages = home / "venv" / "lib" / f"python{ARM64_VERSION}" / "site-packages"
    python = scripts / "python"

    def make() -> None:
        _fetch(base, ARM64_VERSION, "--platform=linux-aarch64", "--no-pyc", f"sysroot_linux-aarch64={_ARM64_GLIBC}")
        scripts.mkdir(parents=True)
        (home / "venv" / "pyvenv.cfg").write_text(f"home = {base / 'bin'}\n")
        system_libraries = base / "aarch64-conda-linux-gnu" / "sysroot"
        _write_launcher(python, ARM64_EMULATOR, "-L", system_libraries, "-0", python, base / "bin" / "python")
        # kvctl needs a launcher, because the shebang line of the installed script names the host's Python.
        _write_launcher(scripts / "kvctl", python, packages / "bin" / "kvctl")

    _make_once(home, make)
    wheels = f"--python-platform=aarch64-manylinux_{_ARM64_GLIBC.replace('.', '_')}"
    _install(f"--target={packages}", wheels, f"--python-version={ARM64_VERSION}", _CONSTRAINTS, extras="")
    sources = (base / "lib" / f"python{ARM64_VERSION}", packages, ROOT / "kvserver", ROOT / "recipes")
    # lib2to3 is excluded because it contains Python 2 files.
    _run(sys.executable, "-m", "compileall", "-q", "-x", "/lib2to3/", *sources)
    return Interpreter((str(python),), {**os.environ, "PATH": f"{scripts}{os.pathsep}{os.environ['PATH']}"})


def _write_launcher(path: Path, *command: str | Path) -> None:
    """Write a script that replaces itself with a command, and passes its arguments on."""
    path.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, command))} "$@"\n')
    path.chmod(0o755)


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


def _install(*where: str, extras: str = "[dev]") -> None:
    _run(sys.executable, "-m", "uv", "pip", "install", *where, "--editable", f"{ROOT}{extras}")


def _require(program: str, source: str) -> None:
    if shutil.which(program) is None:
        raise SetupError(f"{program} is missing: install {source}")


def _run(*command: str | Path, environment: Mapping[str, str] | None = None) -> None:
    done = subprocess.run(command, env=environment, input="", capture_output=True, errors="replace", check=False)
    if done.returncode:
        raise SetupError(f"{' '.join(map(str, command))} ended with {done.returncode}:\n{done.stdout}{done.stderr}")
