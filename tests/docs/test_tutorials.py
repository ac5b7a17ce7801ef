"""What pages print is what a reader gets who follows them from the top: every Python block and every ``$`` line is run.

A page is run on a node of its own, its blocks one after the other:

- ``python``: the ``text`` block below it is what it prints;
- ``console``: lines that begin with ``$`` are run by a shell, the lines below them are what it prints. Numbers, ids and
  the width of columns may differ.

Code that stands in a file (:mod:`tests.docs.pages`) has tests of its own. ``sh`` blocks: :mod:`tests.docs.guides`.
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

from recipes.testing import EmbeddedNode
from tests.docs.pages import ROOT, TAKEN, pages
from tests.support.telemetry import reset_providers

pytestmark = pytest.mark.processes

DOCS = ROOT / "docs"
EXECUTED = re.compile(r"^```(python|console)\n", re.MULTILINE)
BLOCK = re.compile(r"^```(python|console|text)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
VARIES = re.compile(r"\b(?:(?=[0-9a-f]*\d)[0-9a-f]{4,}|[a-f]{8})\b|\d+")
"""What no two runs print alike: numbers, and ids and hashes in hexadecimal, which have no leading zeros."""


class Step(NamedTuple):
    """A block to run, the output printed below it, and the line where it begins."""

    kind: str
    code: str
    expected: str
    line: int


def own_text(page: Path) -> str:
    """Return a page's text with nothing in the place of code that is taken from files."""
    return TAKEN.sub(lambda match: "\n" * match[0].count("\n"), page.read_text())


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


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "name", [str(page.relative_to(ROOT)) for page in pages() if EXECUTED.search(own_text(page)) and page.parent != ROOT]
)
async def test_tutorial_code_blocks_and_commands_print_the_documented_output(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    page = ROOT / name
    if "opentelemetry" in page.read_text():
        reset_providers(monkeypatch)
    names: dict[str, object] = {}
    async with EmbeddedNode() as node:
        environ = {
            **os.environ,
            "ETCDCTL_ENDPOINTS": node.endpoint,
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        }
        for step in steps(own_text(page).replace("127.0.0.1:2379", node.endpoint)):
            if step.kind == "python":
                assert await execute(step, page, names) == step.expected, f"{name}, line {step.line}"
                continue
            for command, expected in commands(step):
                done = await asyncio.to_thread(
                    subprocess.run,
                    f"exec 2>&1; {command}",
                    shell=True,
                    cwd=tmp_path,
                    env=environ,
                    stdout=subprocess.PIPE,
                    text=True,
                    timeout=60,
                )
                assert shape(done.stdout) == shape(expected), f"{name}, line {step.line}: {command}"


def test_readme_example_prints_its_documented_output_or_a_short_error_if_no_server_runs(tmp_path: Path) -> None:
    program = next(step for step in steps(own_text(ROOT / "README.md")) if step.kind == "python")

    def run(endpoint: str) -> str:
        code = program.code.replace("127.0.0.1:2379", endpoint)
        return subprocess.run(
            [sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True
        ).stdout

    with EmbeddedNode() as node:
        assert run(node.endpoint) == program.expected
    assert re.fullmatch(r"no server reached: 127\.0\.0\.1:1 \(connection refused\).*\n", run("127.0.0.1:1"))
