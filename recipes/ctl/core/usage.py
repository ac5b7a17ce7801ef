"""Formats help in etcdctl's layout: usage, grouped commands, and flags in columns."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from recipes.ctl.core.commands import Command
from recipes.ctl.core.flags import BOOL, DURATION, INT, SLICE, Flag

ETCDCTL_VERSION = "3.7.4"
"""The etcdctl version whose commands, messages and exit codes kvctl matches."""

NAME_WIDTH_MIN = 11
"""Minimum width of the command name column."""

_TYPES = {BOOL: "", DURATION: "duration", INT: "int", SLICE: "strings"}


def help_text(command: Command) -> str:
    """Return the output of ``--help``."""
    program = command.root.name
    last = f'"{program} options" lists the connection and output flags.\n'
    return f"{(command.long or command.short).rstrip()}\n\n{usage(command)}{last}"


def usage(command: Command) -> str:
    """Return the usage text, which follows flag errors and makes up most of the help."""
    lines = ["Usage:"]
    if command.run:
        lines.append(f"  {command.use_line}")
    if command.children:
        lines.append(f"  {command.path} [command]")
        lines += _children(command)
    lines += ["", "Flags:", *flag_lines(command.local_flags())] if command.parent is not None else []
    inherited = [flag for flag in command.inherited_flags() if flag not in command.root.shared]
    if inherited:
        lines += ["", "Global Flags:", *flag_lines(inherited)]
    if command.children:
        lines += ["", f'"{command.path} [command] --help" explains a command.']
    return "".join(f"{line}\n" for line in lines)


def _children(command: Command) -> Iterator[str]:
    width = max(NAME_WIDTH_MIN, *(len(child.name) for child in command.children))
    groups: dict[str, list[str]] = {}
    for child in sorted(command.children, key=lambda child: child.name):
        groups.setdefault(child.group, []).append(f"  {child.name:{width}} {child.short}")
    for title in command.groups or groups:
        yield ""
        yield title or "Available Commands:"
        yield from groups[title]


def flag_lines(flags: Iterable[Flag]) -> list[str]:
    """Return one line per flag: names, type, description, and the default unless it is empty."""
    rows = []
    for flag in flags:
        names = f"  -{flag.short}, --{flag.name}" if flag.short else f"      --{flag.name}"
        kind = _TYPES.get(flag.kind, "string")
        default = f" (default {flag.default_text()})" if flag.default else ""
        rows.append((f"{names} {kind}".rstrip(), f"{flag.usage}{default}"))
    width = max(len(left) for left, _ in rows)
    return [f"{left:{width}}   {right}" for left, right in rows]
