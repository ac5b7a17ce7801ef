"""Pages hold together: links lead somewhere, commands exist, and what comes from other files is up to date."""

from __future__ import annotations

import re
import shlex
from functools import cache
from importlib.util import find_spec
from itertools import takewhile
from pathlib import Path

import pytest
import yaml

from kvserver.cluster.commands import restore_parser, token_parser
from kvserver.commands.cert import parser as cert_parser
from kvserver.config import Config
from recipes.ctl.tree import build
from tests.docs.pages import CODE, GENERATED, PICTURES, ROOT, anchor, digest, numbered, pages, with_code

LINK = re.compile(r"(?<!`)\]\(([^()\s]+)\)")
HEADING = re.compile(r"^#+ (.+)$", re.MULTILINE)
TARGETS = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
REDIRECTS = yaml.safe_load((ROOT / "docs" / "_redirects.yml").read_text())
PAGES = pytest.mark.parametrize("page", pages(), ids=lambda page: str(page.relative_to(ROOT)))


@cache
def headings(page: Path) -> set[str]:
    """Return the names that a git host gives a page's headings. Sphinx resolves links only to these."""
    return set(numbered(map(anchor, HEADING.findall(CODE.sub("", page.read_text())))))


def exists(link: str) -> bool:
    """Return whether the target of a redirect, ``page`` or ``page#anchor``, exists."""
    name, _, place = link.partition("#")
    page = ROOT / "docs" / f"{name}.md"
    return page.exists() and (not place or place in headings(page))


def test_every_released_page_exists_or_has_a_redirect() -> None:
    paths = Path(__file__).with_name("released_pages.txt").read_text().split()
    gone = [path for path in paths if not (ROOT / path).exists()]
    assert not [path for path in gone if path.removeprefix("docs/").removesuffix(".md") not in REDIRECTS]


def test_redirected_links_are_gone_and_their_targets_exist() -> None:
    assert not [old for old in REDIRECTS if exists(old)]
    assert not [new for new in REDIRECTS.values() if not exists(new)]


@PAGES
def test_links_resolve(page: Path) -> None:
    broken = []
    for link in LINK.findall(CODE.sub("", page.read_text())):
        if link.startswith(("http://", "https://")):
            continue
        name, _, place = link.partition("#")
        target = (page.parent / name).resolve() if name else page
        if not target.exists() or (place and place not in headings(target)):
            broken.append(link)
    assert not broken


@PAGES
def test_pages_have_no_sphinx_only_directives(page: Path) -> None:
    """A git host prints the directives of Sphinx as text."""
    assert not re.findall(r"^```\{.*|\{[a-z:]+\}`.*", page.read_text(), re.MULTILINE)


@PAGES
def test_code_lines_have_at_most_100_characters(page: Path) -> None:
    """A single word, such as a list of addresses, cannot be divided."""
    lines = [line for _, code in CODE.findall(GENERATED.sub("", page.read_text())) for line in code.splitlines()]
    assert not [line for line in lines if len(line) > 100 and " " in line.strip()]


@PAGES
def test_code_from_files_is_up_to_date(page: Path) -> None:
    text = page.read_text()
    current = with_code(text) == text  # pytest would take minutes to show the difference
    assert current, "make pages"


@pytest.mark.parametrize(
    "source", sorted([*PICTURES.glob("*.d2"), *PICTURES.glob("*.txt")]), ids=lambda path: path.name
)
def test_pictures_are_up_to_date(source: Path) -> None:
    assert source.with_suffix(".svg").read_text().endswith(digest(source)), "make pages"


def check(words: list[str]) -> None:
    """Check a command line of the project without running it: its subcommand and flags exist."""
    program, *arguments = words
    if program == "kvctl":
        command, rest = build().find(arguments)
        command.flag_set().parse(rest)
        assert command.run is not None or not rest, f"{command.name} has no command {rest[:1]}"
    elif program == "kvserver" and arguments[:1] == ["cert"]:
        cert_parser().parse_args(arguments[1:])
    elif program == "kvserver" and arguments[:1] == ["token"]:
        token_parser().parse_args(list(takewhile(lambda word: word != ">", arguments[1:])))
    elif program == "kvserver" and arguments[:1] == ["restore"]:
        restore_parser().parse_args(arguments[1:])
    elif program == "kvserver" and arguments[:1] not in (["cluster"], ["systemd-unit"]):
        Config.load([word for word in arguments if word != "..."], {})
    elif program == "make":
        assert {word for word in arguments if "=" not in word} <= TARGETS
    elif program.startswith("python") and arguments[:1] == ["-m"]:
        assert find_spec(arguments[1])


@PAGES
def test_commands_exist(page: Path) -> None:
    for kind, block in CODE.findall(page.read_text()):
        if kind not in ("sh", "shell", "console"):
            continue
        block = re.sub(r"'\n[^']*'", "SCRIPT", block)
        for line in block.replace("\\\n", " ").splitlines():
            if kind == "console" and not line.startswith("$ "):
                continue
            for part in re.split(r" \| |&&|;|\$\(", line.removeprefix("$ ")):
                words = shlex.split(part.replace(")", " "), comments=True)
                while words and re.fullmatch(r"\w+=.*", words[0]):
                    del words[0]
                if words:
                    check([words[0].rpartition("/")[2], *words[1:]])
