"""The commands of the README and the manual can be pasted into an interactive zsh, the default shell of macOS."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from tests.tools.pages import ROOT, pages

BLOCK = re.compile(r"^[ >]*```(sh|shell|bash|console)\n(.*?)^[ >]*```$", re.MULTILINE | re.DOTALL)
AT_PROMPT = re.compile(r"^[ >]*\$ ((?:.*\\\n)*.*\n)", re.MULTILINE)
HERE_DOCUMENT = re.compile(r"<<-? *'?(\w+)'?(.*\n)(?s:.*?)^ *\1$", re.MULTILINE)
QUOTED = re.compile(r"""\\.|'[^']*'|"(?:\\.|[^"\\])*\"""", re.DOTALL)

COMMENT = re.compile(r"(?:^|(?<=[\s;&|]))#.*")
"""zsh passes a comment to the command as arguments."""

PATTERN = re.compile(r"\S*(?:(?<!\$)\?|[\w.]\[\w)\S*")
"""zsh fails if a pattern matches no file, such as ``package[extra]`` or a URL with a query."""

MODIFIER = re.compile(r"\$\w+:[A-Za-z]\S*")
"""zsh reads ``$COMMIT:settings.json`` as a variable with the modifier ``:s``, even in double quotes."""


def misread_by_zsh(page: str) -> Iterator[str]:
    """Yield the parts of a page's commands that mean something else in zsh than in bash."""
    for kind, block in BLOCK.findall(page):
        # A console block is a transcript, of which a reader types only the lines with a prompt.
        commands = "".join(AT_PROMPT.findall(block)) if kind == "console" else block
        commands = HERE_DOCUMENT.sub(r"\2", commands)
        yield from MODIFIER.findall(QUOTED.sub(lambda text: text[0] if text[0][0] == '"' else "TEXT", commands))
        unquoted = QUOTED.sub("TEXT", commands)
        yield from COMMENT.findall(unquoted)
        yield from PATTERN.findall(unquoted)


def test_shell_blocks_have_no_comments_or_other_syntax_that_zsh_misreads() -> None:
    files = [*pages(), ROOT / "CHANGELOG.md", *ROOT.glob("examples/*/README.md")]
    found = [f"{file.relative_to(ROOT)}: {part}" for file in files for part in misread_by_zsh(file.read_text())]
    assert found == []


def test_examples_in_help_texts_have_no_syntax_that_zsh_misreads() -> None:
    for module in ("kvserver/cli.py", "recipes/ctl/command_tree.py"):
        examples = "".join(re.findall(r"(?m)^\$ .*\n", (ROOT / module).read_text().replace('"""', "")))
        assert examples
        assert list(misread_by_zsh(f"```console\n{examples}```\n")) == []


@pytest.mark.parametrize(
    ("block", "misread"),
    [
        ("sh\npip install .  # the package", ["# the package"]),
        ("shell\n# on node1\nls", ["# on node1"]),
        ("console\n# Terminal 1\n$ ls # all\n# output", ["# all"]),
        ("sh\npip install .[dns]\ncurl a/?b", [".[dns]", "a/?b"]),
        ('sh\ngit show "$COMMIT:settings.json" ${COMMIT}:b $HOST:1', ['$COMMIT:settings.json"']),
        ("sh\necho '# a' \"b # c?\" $# $? d#e\ncat <<END\n# f\nEND", []),
    ],
)
def test_check_finds_what_zsh_misreads(block: str, misread: list[str]) -> None:
    assert list(misread_by_zsh(f"```{block}\n```\n")) == misread
