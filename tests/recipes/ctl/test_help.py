"""The order of kvctl's help, and that no help text repeats etcd's."""

from __future__ import annotations

import ast
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from recipes.ctl.command_tree import build
from recipes.ctl.core.usage import help_text
from tests.support.etcd import OLD, newest

ROOT = Path(__file__).parents[3]
WORDS_MIN = 5


def words(text: str) -> str:
    """Normalize case, punctuation and spacing."""
    return f" {' '.join(re.findall(r'[a-z0-9][a-z0-9_-]*', text.lower()))} "


def descriptions(*command: str) -> Iterator[str]:
    """Yield each sentence in the help of a command and its subcommands, without flag names and defaults."""
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    text = done.stdout + done.stderr
    for line in text.splitlines():
        description = re.sub(r"^  [a-z-]+ +(?=[A-Z])| \(default .*", "", line).split("  ")[-1]
        if not description.startswith("-"):
            yield from map(words, description.split(". "))
    for section in re.findall(r"(?m)^[\w -]+ [Cc]ommands:?\n((?:  .*\n)+)", text):
        for line in section.splitlines():
            yield from descriptions(*command[:-1], line.split()[0], "--help")


def test_kvctl_help_begins_with_application_commands() -> None:
    introduction, _, usage = help_text(build()).partition("Usage:")
    assert "kvctl serve app:svc" in introduction
    title, *lines = usage.split("\n\n")[1].splitlines()
    assert title == "Application commands"
    assert {"serve", "console", "problems"} <= {line.split()[0] for line in lines}


@pytest.mark.slow
@pytest.mark.release
def test_source_contains_no_description_from_etcd_help() -> None:
    release = newest()
    if release == OLD:
        pytest.skip("there is no etcd 3.7 without Go")
    sentences = set(descriptions(release.etcdctl, "options"))
    for program in (release.etcd, release.etcdctl, release.etcdutl):
        sentences.update(descriptions(program, "--help"))
    sentences = {sentence for sentence in sentences if len(sentence.split()) >= WORDS_MIN}
    assert len(sentences) > 250

    copied = []
    for path in (*ROOT.glob("kvserver/**/*.py"), *ROOT.glob("recipes/**/*.py")):
        constants = (node.value for node in ast.walk(ast.parse(path.read_bytes())) if isinstance(node, ast.Constant))
        strings = "|".join(words(value) for value in constants if isinstance(value, str))
        copied += [f"{path.relative_to(ROOT)}:{sentence}" for sentence in sentences if sentence in strings]
    assert not copied, "\n".join(copied)
