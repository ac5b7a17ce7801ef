"""The guides to a project's layout, environments and FastAPI print what they show, and the claims about types hold."""

from __future__ import annotations

import re
import subprocess
import sys
from contextlib import closing
from pathlib import Path

from tests.docs.walkthroughs.walkthrough import MARKS, Walkthrough, follow, with_free_ports
from tests.examples.project import copy_project
from tests.tools.pages import CODE, ROOT

pytestmark = MARKS


def test_guide_to_project_layout(tmp_path: Path) -> None:
    copy_project(tmp_path)
    script = tmp_path / "run.py"
    page = ROOT / "docs/how-to/structure-a-project.md"
    # The script and the page are processed as one text, so that both get the same ports.
    source, text = with_free_ports(f"{script.read_text()}\0{page.read_text()}").split("\0")
    script.write_text(source)
    with closing(Walkthrough(tmp_path)) as reader:
        reader.read(text)
        reader.finish()


def test_guide_to_environments(tmp_path: Path) -> None:
    follow("how-to/deploy-your-application.md", tmp_path)


def test_guide_to_fastapi_with_a_database(tmp_path: Path) -> None:
    copy_project(tmp_path)
    follow("how-to/fastapi-with-a-database.md", tmp_path)


def test_strict_mypy_rejects_exactly_the_marked_lines_of_the_typing_sample(tmp_path: Path) -> None:
    _, sample = CODE.findall((ROOT / "docs/which-api.md").read_text())[-1]
    (tmp_path / "sample.py").write_text(sample)
    # mypy runs in the repository's root, so that it reuses the cache of `make lint`.
    command = [sys.executable, "-m", "mypy", "--strict", tmp_path / "sample.py"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=280, check=False)
    marked = [str(number) for number, line in enumerate(sample.splitlines(), 1) if "# error" in line]
    assert marked
    assert re.findall(r":(\d+): error:", done.stdout) == marked, done.stdout + done.stderr
