"""Somebody who follows guides: types each block of commands as printed, on the machine that the line above it names.

- ``*On node1:*``, ``*On every member:*`` (at the same time), ``*On each member in turn:*``, ``*On every machine:*``; a
  block without such a line is for the workstation.
- A line ``NAME=... ADDRESS=...`` gets the machine's own values, as the page tells the reader.
- Below ``<!-- keeps running -->``, a block's last command gets a terminal of its own.
- In a ``console`` block a command fails if, and only if, the page shows an error below it.
"""

from __future__ import annotations

import re
import shlex
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.docs.guides.machines import WORKSTATION, Machine, Site
from tests.tools.pages import CODE, ROOT, TAKEN, anchor

DOCS = ROOT / "docs"
SHELLS = ("sh", "shell", "bash", "console")
MARKED_CODE = re.compile(rf"^(?:\*On ([^\n]+):\*\n)?(<!-- keeps running -->\n)?{CODE.pattern}", CODE.flags)


def page_of(name: str) -> Path:
    """Return the file of the page with that name, preferring a guide."""
    folders = DOCS / "how-to", DOCS / "tutorials", DOCS, ROOT, DOCS / "reference"
    return next(path for folder in folders if (path := folder / f"{name}.md").exists())


def sections(page: Path) -> dict[str, str]:
    """Return the text below each heading by ``page#anchor``, and that below the title by ``page``."""
    first, *rest = re.split(r"^##+ (.*)\n", page.read_text(), flags=re.MULTILINE)
    below = zip(rest[::2], rest[1::2], strict=True)
    return {page.stem: first, **{f"{page.stem}#{anchor(title)}": text for title, text in below}}


def text_of(section: str) -> str:
    """Return the text of ``page#anchor``, or that below the title of ``page``."""
    return sections(page_of(section.partition("#")[0]))[section]


def blocks(section: str) -> list[str]:
    """Return the blocks of commands of a section, with their markers as the comments that :class:`Reader` follows.

    Those are a first line such as ``# on node1``, and ``# keeps running`` after a command.
    """
    found = []
    for machine, keeps_running, kind, code in MARKED_CODE.findall(text_of(section)):
        if kind in SHELLS:
            first_line = f"# on {machine}\n" if machine else ""
            ending = " # keeps running\n" if keeps_running else "\n"
            found.append(first_line + code.removesuffix("\n") + ending)
    return found


class Reader:
    """A reader at a site; ``members`` names the machines that the cluster has now."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.desk = site[WORKSTATION]
        self.members = ["node1", "node2", "node3"]

    def follow(self, section: str) -> str:
        """Type all commands of a section; return what they printed."""
        assert blocks(section), f"{section} has no commands"
        return "".join(map(self.type, blocks(section)))

    def type(self, block: str) -> str:
        """Type one block; return what it printed."""
        if block.startswith("$ "):
            return "".join(self._at_prompt(part) for part in re.split(r"(?m)^\$ ", block)[1:])
        where = match[1] if (match := re.match(r"# on (.*)", block)) else WORKSTATION
        names = {
            "every machine": [WORKSTATION, *self.members],
            "every member": self.members,
            "each member in turn": self.members,
        }.get(where, [where])
        machines = [self.site[name] for name in names]
        with ThreadPoolExecutor(1 if where.endswith("in turn") else len(machines)) as pool:
            return "".join(pool.map(lambda machine: machine.run(self._for(machine, block)), machines))

    def _at_prompt(self, part: str) -> str:
        command, _, shown = part.partition("\n")
        done = self.desk.attempt(command)
        assert bool(done.returncode) == shown.startswith("Error"), f"{command}\n{done.stdout}"
        return done.stdout

    @staticmethod
    def _for(machine: Machine, block: str) -> str:
        block = re.sub(r"(?m)^NAME=\S+ ADDRESS=\S+", f"NAME={machine.name} ADDRESS={machine.address}", block)
        terminal = "setsid sh -c {} >> ~/terminals.log 2>&1 & echo $! >> ~/terminals"
        return re.sub(r"(?m)^(.*)# keeps running$", lambda line: terminal.format(shlex.quote(line[1])), block)

    def save_program(self, section: str, name: str) -> None:
        """Save the first program of a section under the name that the section gives it."""
        text = text_of(section)
        assert f"`{name}`" in text
        self.desk.write(f"/root/{name}", TAKEN.findall(text)[0][2])

    def close_terminals(self) -> None:
        """End the commands that keep running, and wait for their end."""
        groups = self.desk.run("cat terminals; rm terminals").split()
        for group in groups:
            self.desk.run(f"kill -- -{group}")
            self.desk.until(f"if kill -0 -- -{group}; then false; fi")
