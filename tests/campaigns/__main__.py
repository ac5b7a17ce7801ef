"""``make campaign`` and ``make bench``: run one entry of the catalog, or list them all."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from collections.abc import Mapping
from typing import NoReturn

from tests.campaigns.catalog import BENCHMARKS, CAMPAIGNS
from tests.tools.release_check.step import Step, split_command

CHOICES = {
    "campaign": {step.name: step for step in CAMPAIGNS},
    "bench": {step.name: step for step in BENCHMARKS},
}
"""The steps that ``make campaign`` and ``make bench`` can run, by target and then by name."""


def commands(step: Step, variables: Mapping[str, str]) -> list[list[str]]:
    """Return the commands that install a step's packages and run it, with make's variables as its options."""
    by_hand = step.by_hand
    first = split_command(by_hand.command or step.command)
    options: list[str] = []
    for name, value in {**by_hand.defaults, **variables}.items():
        if value:
            template = by_hand.templates.get(name, f"--{name.lower().replace('_', '-')} {{}}")
            options += shlex.split(template.format(value))
    install = [split_command(f"python .ci/install.py {by_hand.packages}")] if by_hand.packages else []
    return [*install, [*first, *options], *map(split_command, by_hand.then)]


def print_choices(target: str) -> None:
    """Print the names that a make target takes."""
    print(f"make {target} NAME=... takes one of these. Any other variable becomes the option of that name.")
    for name, step in sorted(CHOICES[target].items()):
        needs = f"needs {', '.join(step.needs)}" if step.needs else ""
        notes = "; ".join(filter(None, [needs, step.by_hand.hint]))
        print(f"  {name:21} {step.description}" + (f" ({notes})" if notes else ""))


def run(step: Step, variables: Mapping[str, str]) -> NoReturn:
    """Run a step's commands until one fails, and exit with the status of the last one."""
    *earlier, last = commands(step, variables)
    for command in earlier:
        print(shlex.join(command), flush=True)
        if status := subprocess.call(command):
            sys.exit(status)
    print(shlex.join(last), flush=True)
    # The last command replaces this process, so that it can take its time to clean up after Ctrl-C.
    os.execvp(last[0], last)


def main(target: str = "campaign", name: str = "list", *assignments: str) -> int:
    """Run the named step. For any other name, print the list."""
    if name in CHOICES[target]:
        run(CHOICES[target][name], dict(assignment.split("=", 1) for assignment in assignments))
    print_choices(target)
    return 0 if name == "list" else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
