"""Scripts and unit files rely on the defaults of the flags that they omit, so a default changes only on purpose."""

from __future__ import annotations

import re

import pytest

from recipes.ctl.command_tree import build
from recipes.ctl.core.usage import flag_lines


def defaults_in_help(name):
    """Return the defaults that a command's help shows. It shows none for a flag that is off, zero or empty."""
    command, _ = build().find(name.split())
    lines = "\n".join(flag_lines(command.local_flags()))
    return dict(re.findall(r"(?m)^ +--([\w-]+) .*\(default ([^ ]+)\)$", lines))


INSTANCE = {
    "check-failures": "3",
    "check-interval": "10s",
    "check-timeout": "2s",
    "format": '"native"',
    "ttl": "10",
    "weight": '"1"',
}


@pytest.mark.parametrize(
    ("command", "defaults"),
    [
        ("run", {**INSTANCE, "drain": "12s", "kill-after": "30s"}),
        ("register", INSTANCE),
        ("serve", {}),
        ("plan", {}),
        ("env", {"wait": "1s", "check-timeout": "2s", "start-timeout": "1m0s", "settle": "5s", "kill-after": "30s"}),
        ("template", {"wait": "2s", "max-wait": "10s", "reload-timeout": "30s"}),
        ("dns", {"listen": "[127.0.0.1:8600]", "domain": '"kv"', "ttl": "5s"}),
        ("config", {}),
        ("config get", {}),
        ("config status", {}),
        ("config history", {"limit": "20"}),
        ("config diff", {}),
        ("config publish", {"expect": "-1", "wait": "1s"}),
        ("config rollback", {"wait": "1s"}),
    ],
)
def test_help_shows_the_established_defaults(command, defaults):
    assert defaults_in_help(command) == defaults


def test_drain_outlasts_the_longest_delay_of_a_rendered_file():
    """Otherwise a proxy that ``kvctl template`` configures would still send requests to a stopped program."""
    run, template = (build().find([name])[0].flag_set() for name in ("run", "template"))
    assert run.seconds("drain") > template.seconds("max-wait")
