"""Argument and flag parsing shared by several commands."""

from __future__ import annotations

import signal

from recipes.ctl.core.exit_codes import bad_args
from recipes.ctl.core.invocation import Invocation

STOP_SIGNALS = ("TERM", "INT", "QUIT", "HUP", "USR1", "USR2", "WINCH")


def split_program(invocation: Invocation) -> tuple[list[str], list[str]]:
    """Return the arguments before ``--``, and the program's command line after it."""
    arguments, words = invocation.arguments, invocation.words
    behind = len(arguments) - arguments.index("--") - 1 if "--" in arguments else 0
    cut = max(0, len(words) - behind)
    return words[:cut], words[cut:]


def seconds_of(invocation: Invocation, flag: str, *, zero: bool = True) -> float:
    """Return a duration flag in seconds, or raise a ``CommandError`` if it is too small."""
    seconds = invocation.flags.seconds(flag)
    if seconds < 0 or not (seconds or zero):
        raise bad_args(f"--{flag} {seconds:g}s: must be {'0 or more' if zero else 'more than 0'}, such as 5s")
    return seconds


def stop_signal_of(invocation: Invocation) -> int:
    """Return ``--stop-signal``, or 0 if it is not set. Raise a ``CommandError`` for an unsupported signal."""
    text = invocation.flags.text("stop-signal") if invocation.flags.has("stop-signal") else ""
    if not text:
        return 0
    known = {name: int(number) for name in STOP_SIGNALS if (number := getattr(signal, f"SIG{name}", 0))}
    for name, number in known.items():
        if text.upper() in (name, f"SIG{name}", str(number)):
            return number
    raise bad_args(f"--stop-signal {text}: expected one of {', '.join(known)}")


def pairs_of(invocation: Invocation, flag: str) -> dict[str, str]:
    """Parse a flag that lists ``name=value`` pairs. Raise a ``CommandError`` for a malformed pair."""
    pairs = {}
    for text in invocation.flags.texts(flag):
        name, equals, value = text.partition("=")
        if not name or not equals:
            raise bad_args(f"--{flag}={text}: expected name=value")
        pairs[name] = value
    return pairs
