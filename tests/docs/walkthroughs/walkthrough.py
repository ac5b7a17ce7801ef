"""Follows a page of files and terminals.

The notation:

- A comment with a file's name, first in a ``python`` block: save the file; with ``(blocking)`` or ``(asyncio)`` after
  the name, the site shows tabs and both forms are tested
- ``# Terminal 1``, first in a ``console`` block: where to type and read
- ``^C``, ``^D``, ``^Z``, ``[Enter]``: press that key
- ``...``: any text, or on a line of its own any lines
- ``<!-- varies: 4101 -->`` above a block: these words differ between runs; later commands get the real value of one
  with two or more characters
- ``<!-- eventually -->`` above that: repeat the block's one query until it prints this output
- ``<!-- sometimes: TEXT -->`` directly above a block that stops a program: its output may end with this line
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Collection
from contextlib import closing
from itertools import zip_longest
from pathlib import Path

import pytest

from docs._ext.labelled_blocks import LABELLED
from tests.docs.walkthroughs.terminal import Terminal
from tests.support.embedded import end_servers
from tests.support.library_warnings import NEW_STORE, recording_variables
from tests.support.processes import free_port
from tests.support.waiting import until
from tests.tools.pages import ROOT

BLOCK = re.compile(
    r"(?P<eventually><!-- eventually -->\n)?(?:<!-- varies: (?P<varies>[^\n]*) -->\n)?"
    r"(?:<!-- sometimes: (?P<sometimes>[^\n]*) -->\n)?" + LABELLED.pattern,
    LABELLED.flags,
)
KEYS = {"^C": "\x03", "^D": "\x04", "^Z": "\x1a", "[Enter]": "\n"}
PORT = re.compile(r"\b(?:800\d|9464)\b")
WORD = re.compile(r"(\.\.\.|\w+(?:[.:@-]\w+)*)")
ARGUMENT = re.compile(r"[^ ']+")
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs setsid and /proc")
MARKS = [
    pytest.mark.only_warnings(NEW_STORE),
    pytest.mark.slow,
    pytest.mark.processes,
    needs_linux,
]
both_forms = pytest.mark.parametrize("form", ["blocking", "asyncio"])


def match_line(shown: str, printed: str, varies: Collection[str]) -> dict[str, str] | None:
    """Return the real values of a line's varying words, or None if the line differs in anything else."""
    parts = WORD.split(" ".join(shown.split()))
    wildcards = {"...": ".*"} | dict.fromkeys(varies, r"(\S+)")
    found = re.fullmatch("".join(wildcards.get(part, re.escape(part)) for part in parts), printed)
    return found and dict(zip([part for part in parts if part in varies], found.groups(), strict=True))


class Walkthrough:
    """A reader's directory and terminals."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        self._environment = {
            "PATH": path,
            "HOME": str(directory),
            "KVCTL_COMMAND_TIMEOUT": "60s",
            **recording_variables(),
        }
        self._terminals: dict[str, Terminal] = {}
        self._eliding: set[Terminal] = set()
        self._real_values: dict[str, str] = {}

    def read(self, text: str, form: str | None = None) -> None:
        """Do what a text says: export its variables, save its files, and use its terminals."""
        self._environment.update(re.findall(r"(?m)^export (\w+)=(\S+)", text))
        for block in BLOCK.finditer(text):
            if block["language"] == "console":
                self._play(block)
            elif block["form"] in (None, form):
                (self._directory / block["label"]).write_text(block["code"])

    def finish(self) -> None:
        """Check that every terminal is back at its prompt, and has printed nothing more."""
        assert self._terminals, "the page has no commands"
        for terminal in self._terminals.values():
            self._finish_command(terminal)

    def _play(self, block: re.Match[str]) -> None:
        """Type a block's commands and keys, and wait for each line of its output."""
        if block["label"] not in self._terminals:
            self._terminals[block["label"]] = Terminal(self._directory, self._environment)
        terminal = self._terminals[block["label"]]
        varies = (block["varies"] or "").split()
        lines = [line for line in block["code"].splitlines() if line]
        if block["sometimes"]:
            assert not terminal.unread(), f"the page omits {terminal.unread()}"
        if block["eventually"]:
            command, *lines = lines
            self._poll(terminal, command, lines, varies)
        for line in lines:
            if line.startswith("$ "):
                self._type(terminal, line)
            elif line in KEYS:
                terminal.press(KEYS[line])
                if line != "[Enter]":
                    terminal.wait_for_prompt()
            elif line == "...":
                self._eliding.add(terminal)
            else:
                self._expect(terminal, line, varies)
        if block["sometimes"]:
            terminal.wait_for_prompt()
            if terminal.unread() == [block["sometimes"]]:
                terminal.mark_read(1)

    def _finish_command(self, terminal: Terminal) -> None:
        """Wait for the prompt, and check that the page showed or elided everything before it."""
        terminal.wait_for_prompt()
        rest = terminal.unread()
        assert terminal in self._eliding or not rest, f"the page omits {rest}"
        terminal.mark_read(len(rest))
        self._eliding.discard(terminal)

    def _type(self, terminal: Terminal, line: str) -> None:
        self._finish_command(terminal)
        terminal.run(ARGUMENT.sub(lambda word: self._real_values.get(word[0], word[0]), line.removeprefix("$ ")))

    def _poll(self, terminal: Terminal, command: str, lines: list[str], varies: list[str]) -> None:
        """Repeat a query until it shows a state that a reader is too slow to get ahead of."""

        def is_reached() -> bool:
            terminal.mark_read(len(terminal.unread()))
            self._type(terminal, command)
            terminal.wait_for_prompt()
            pairs = zip_longest(lines, terminal.unread(), fillvalue="")
            return all(match_line(shown, printed, varies) is not None for shown, printed in pairs)

        self._finish_command(terminal)
        until(is_reached, f"{command} never printed {lines}")

    def _expect(self, terminal: Terminal, line: str, varies: list[str]) -> None:
        while True:
            until(terminal.unread, f"{line!r} was not printed")
            printed = terminal.unread()[0]
            terminal.mark_read(1)
            if (values := match_line(line, printed, varies)) is not None:
                break
            assert terminal in self._eliding, f"the page shows {line!r} for {printed!r}"
        self._real_values |= {shown: real for shown, real in values.items() if len(shown) > 1}
        self._eliding.discard(terminal)

    def close(self) -> None:
        for label, terminal in self._terminals.items():
            # pytest shows this output only if the test failed.
            print(f"--- {label}\n{terminal.screen()}")
            terminal.close()
        end_servers(self._directory / "data")


def with_free_ports(text: str) -> str:
    """Replace a page's ports with free ones that sort in the same order."""
    shown = sorted(set(PORT.findall(text)))
    ports = dict(zip(shown, sorted(str(free_port()) for _ in shown), strict=True))
    return PORT.sub(lambda port: ports[port[0]], text)


def follow(page: str, directory: Path, form: str | None = None) -> None:
    """Follow a page to its end, with one form of its files. The path is relative to ``docs``."""
    with closing(Walkthrough(directory)) as reader:
        reader.read(with_free_ports((ROOT / "docs" / page).read_text()), form)
        reader.finish()
