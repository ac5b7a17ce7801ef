"""What pages print is what a reader gets who follows them from the top: every Python block and every ``$`` line is run.

A page is run on a node of its own, named in the environment, its blocks one after the other:

- ``python``: the ``text`` block below it is what it prints;
- ``console``: lines that begin with ``$`` are run by a shell, the lines below them are what it prints. Numbers, ids and
  the width of columns may differ.

Code that stands in a file (:mod:`tests.tools.pages`) has tests of its own. ``sh`` blocks: :mod:`tests.docs.guides`.
Blocks that are labelled with a file or a terminal: :mod:`tests.docs.walkthroughs`.
"""

from __future__ import annotations

import ast
import asyncio
import contextlib
import inspect
import io
import os
import re
import subprocess
import sys
from collections.abc import Awaitable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from docs._ext.labelled_blocks import LABELLED
from recipes.testing import EmbeddedNode
from tests.docs.readme_sample import running_sample
from tests.support.embedded import end_servers
from tests.support.library_warnings import NEW_STORE
from tests.support.processes import refusing_port
from tests.support.telemetry import reset_providers
from tests.tools.pages import CODE, ROOT, TAKEN, pages

pytestmark = [pytest.mark.processes, pytest.mark.only_warnings(NEW_STORE)]

DOCS = ROOT / "docs"
EXECUTED = re.compile(r"^```(python|console)\n", re.MULTILINE)
BLOCK = re.compile(r"^```(python|console|text)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
VARIES = re.compile(r"\b(?:(?=[0-9a-f]*\d)[0-9a-f]{4,}|[a-f]{8})\b|\d+")
"""What no two runs print alike: numbers, and ids and hashes in hexadecimal, which have no leading zeros."""

EXPECTED_WARNINGS = {
    # This page has samples that are scripts, but this test runs them on an event loop.
    "docs/etcd-client.md": ["blocking lock 'locks/nightly' was used in async code"],
    "docs/how-to/background-tasks.md": ["charge failed on attempt", "dead-lettered .*the card has expired"],
    "docs/how-to/handle-batches.md": ["store failed on attempt", "dead-lettered .*CHECK constraint failed"],
    "docs/how-to/trace-and-monitor-services.md": ["mail failed on attempt 1"],
    "docs/reference/testing.md": ["lost lock 'locks/report'"],
}


class Step(NamedTuple):
    """A block to run, the output printed below it, and the line where it begins."""

    kind: str
    code: str
    expected: str
    line: int


def own_text(page: Path) -> str:
    """Return a page's text with nothing in the place of code that is taken from files or is part of a walkthrough."""
    text = page.read_text()
    for tested_elsewhere in (TAKEN, LABELLED):
        text = tested_elsewhere.sub(lambda match: "\n" * match[0].count("\n"), text)
    return text


def steps(text: str) -> list[Step]:
    """Return the blocks to run; a text block belongs to the block before it."""
    found: list[Step] = []
    for match in BLOCK.finditer(text):
        if match[1] != "text":
            found.append(Step(match[1], match[2], "", text[: match.start()].count("\n") + 2))
        elif found:
            found[-1] = found[-1]._replace(expected=match[2])
    return found


async def execute(step: Step, page: Path, names: dict[str, object]) -> str:
    """Run Python code, which may await; return what it prints."""
    tree = ast.parse(step.code)
    ast.increment_lineno(tree, step.line - 1)
    compiled = compile(tree, str(page), "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    output = io.StringIO()
    with contextlib.redirect_stdout(output):
        outcome = eval(compiled, names)
        if inspect.iscoroutine(outcome):
            running: Awaitable[object] = outcome
            await running
    return output.getvalue()


def commands(step: Step) -> Iterator[tuple[str, str]]:
    """Return the commands of a console block, each with what it prints."""
    for part in re.split(r"^\$ ", step.code, flags=re.MULTILINE)[1:]:
        command, _, output = part.partition("\n")
        yield command, output


def shape(output: str) -> str:
    """Return an output without what differs from run to run."""
    return "\n".join(" ".join(VARIES.sub("#", line).split()) for line in output.splitlines()).strip()


def pages_with_steps() -> list[str]:
    """Return the pages that have blocks to run, except those at the top of the repository."""
    return [str(page.relative_to(ROOT)) for page in pages() if EXECUTED.search(own_text(page)) and page.parent != ROOT]


@pytest.fixture
def terminal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """An empty directory and an active virtual environment."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    yield
    end_servers(tmp_path / "data")


def exported_endpoint(page: Path) -> str | None:
    """Return the embedded endpoint that a page tells its reader to set."""
    found = re.search(r"export KVCTL_ENDPOINTS=(embedded:\S+)", page.read_text())
    return found[1] if found else None


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.usefixtures("terminal")
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.only_warnings(*EXPECTED_WARNINGS.get(name, ())))
        for name in pages_with_steps()
    ],
)
async def test_tutorial_code_blocks_and_commands_print_the_documented_output(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    page = ROOT / name
    if re.search(r"opentelemetry|svc\.metrics", page.read_text()):
        reset_providers(monkeypatch)
    names: dict[str, object] = {}
    async with EmbeddedNode() as node:
        monkeypatch.setenv("KVCTL_ENDPOINTS", exported_endpoint(page) or node.endpoint)
        for step in steps(own_text(page)):
            assert ":2379" not in step.code, f"{name}, line {step.line}: use the environment's endpoint"
            if step.kind == "python":
                assert await execute(step, page, names) == step.expected, f"{name}, line {step.line}"
                continue
            for command, expected in commands(step):
                done = await asyncio.to_thread(
                    subprocess.run, f"exec 2>&1; {command}", shell=True, stdout=subprocess.PIPE, text=True, timeout=60
                )
                assert shape(done.stdout) == shape(expected), f"{name}, line {step.line}: {command}"


@pytest.mark.usefixtures("terminal")
def test_readme_sample_uses_all_five_recipes(tmp_path: Path) -> None:
    with running_sample(tmp_path, os.environ) as sample:
        output = [shape(line) for line in sample.output]
    assert output == ["leading", "kitchen at #.#.#.#:#", "seated Ada", "seated Bob"]


def test_landing_page_shows_the_tested_sample_of_the_readme() -> None:
    [sample] = [code for language, code in CODE.findall((DOCS / "index.md").read_text()) if language == "py"]
    assert sample in (ROOT / "README.md").read_text()


def test_etcd_client_example_prints_a_short_error_if_no_server_runs() -> None:
    program = steps(own_text(DOCS / "etcd-client.md"))[0]
    nowhere = f"127.0.0.1:{refusing_port()}"
    environ = {**os.environ, "KVCTL_ENDPOINTS": nowhere, "KVCTL_COMMAND_TIMEOUT": "500ms"}
    command = [sys.executable, "-c", program.code]
    done = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=60, check=True)
    assert re.fullmatch(rf"no server reached: {nowhere} \(connection refused\).*\n", done.stdout)
