"""A page that shows other output than its commands print fails, and no sample of a tutorial goes untested."""

from __future__ import annotations

from contextlib import closing, nullcontext
from pathlib import Path

import pytest

from docs._ext.labelled_blocks import LABELLED
from tests.docs.walkthroughs.walkthrough import Walkthrough, needs_linux
from tests.tools.pages import CODE, ROOT

TUTORIALS = [ROOT / "docs/getting-started.md", *sorted(ROOT.glob("docs/tutorials/*.md"))]


@pytest.mark.processes
@needs_linux
@pytest.mark.parametrize(
    ("shown", "error"),
    [("1\n3", "shows '3' for '2'"), ("2\n1", "shows '2' for '1'"), ("1", "omits"), ("...\n1", "omits")],
)
def test_wrong_output_fails(tmp_path: Path, shown: str, error: str) -> None:
    with closing(Walkthrough(tmp_path)) as reader, pytest.raises(AssertionError, match=error):
        reader.read(f"```console\n# Terminal 1\n$ seq 2\n{shown}\n```")
        reader.finish()


@pytest.mark.processes
@needs_linux
@pytest.mark.parametrize(
    ("command", "is_accepted"),
    [("true", True), ("echo 1", True), ("echo 2", False), ("echo 1; echo 1", False)],
)
def test_optional_line_may_be_printed_once(tmp_path: Path, command: str, is_accepted: bool) -> None:
    outcome = nullcontext() if is_accepted else pytest.raises(AssertionError, match="omits")
    with closing(Walkthrough(tmp_path)) as reader, outcome:
        reader.read(f"<!-- sometimes: 1 -->\n```console\n# Terminal 1\n$ {command}\n```")
        reader.finish()


@pytest.mark.parametrize("page", TUTORIALS, ids=lambda page: page.stem)
def test_every_sample_is_a_complete_file_or_a_terminal(page: Path) -> None:
    for block in CODE.finditer(page.read_text()):
        language, code = block.groups()
        assert language == "sh" or LABELLED.fullmatch(block[0])
        if language == "python":
            compile(code, page.name, "exec")
