"""Installs the last commit as a user would, and runs the README's sample and the complete application's tests on it."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from kvserver import __version__
from tests.campaigns.summary import print_summary
from tests.docs.readme_sample import running_sample
from tests.examples.project import copy_project
from tests.platforms.pythons import ROOT
from tests.tools.release_check.fingerprint import git

UV = (sys.executable, "-m", "uv", "--quiet")


def build_wheel(home: Path) -> Path:
    """Build a wheel by way of the source distribution. A new clone keeps leftovers of the checkout out of both."""
    clone = home / "clone"
    git(home, "clone", "--quiet", str(ROOT), str(clone))
    subprocess.run([*UV, "build", f"--python={sys.executable}"], cwd=clone, check=True)
    [wheel] = clone.glob("dist/*.whl")
    return wheel


def check_installation(home: Path, url: str, commit: str) -> None:
    """Install the package into a new virtual environment, and use it from outside the checkout."""
    scripts = home / "venv" / "bin"
    environment = {**os.environ, "PATH": f"{scripts}{os.pathsep}{os.environ['PATH']}"}
    environment.pop("PYTHONPATH", None)

    def install(*requirements: str | Path) -> None:
        subprocess.run([*UV, "pip", "install", f"--python={scripts / 'python'}", *requirements], cwd=home, check=True)

    subprocess.run([sys.executable, "-m", "venv", "--without-pip", scripts.parent], check=True)
    install(f"kvserver @ {url}")
    reported = subprocess.check_output([scripts / "kvserver", "--version"], cwd=home, env=environment, text=True)
    if f"kvserver Version: {__version__}\n" not in reported or f"Git SHA: {commit[:7]}" not in reported:
        sys.exit(f"kvserver --version should name {__version__} and the commit {commit}, but it printed:\n{reported}")

    # The sample runs before the application's packages are installed, because they could hide a missing dependency.
    with running_sample(home, environment) as sample:
        print(f"The README's sample printed {sample.output}.")

    project = home / "project"
    copy_project(project)
    install("pytest", "--requirements", project / "requirements.txt")
    subprocess.run([scripts / "python", "-m", "pytest", "-q", "-ra"], cwd=project, env=environment, check=True)


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(prog="python -m tests.platforms.installation", description=__doc__)
    parser.add_argument("source", choices=["wheel", "git"])
    source = parser.parse_args().source
    commit = git(ROOT, "rev-parse", "HEAD")
    with tempfile.TemporaryDirectory() as directory:
        home = Path(directory)
        url = build_wheel(home).as_uri() if source == "wheel" else f"git+{ROOT.as_uri()}@{commit}"
        check_installation(home, url, commit)
    print_summary("the README's sample ran, and the complete application passed its tests")


if __name__ == "__main__":
    main()
