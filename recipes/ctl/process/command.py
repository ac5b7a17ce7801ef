"""The frame of a command that runs programs: its arguments, its client, the exit code of its own failures."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from recipes.client.client import Client
from recipes.ctl.core.application import connected
from recipes.ctl.core.exits import CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.process.child import EXIT_KVCTL_FAILED
from recipes.ctl.process.supervisor import Supervisor
from recipes.errors import RecipeError

T = TypeVar("T")


def split_program(invocation: Invocation) -> tuple[list[str], list[str]]:
    """Return the arguments before ``--``, and the program with its own behind it."""
    arguments, words = invocation.arguments, invocation.words
    behind = len(arguments) - arguments.index("--") - 1 if "--" in arguments else 0
    cut = max(0, len(words) - behind)
    return words[:cut], words[cut:]


def seconds_of(invocation: Invocation, flag: str, *, zero: bool = True) -> float:
    """Return a duration flag in seconds, or raise a ``CommandError`` if it is too small."""
    seconds = invocation.flags.seconds(flag)
    if seconds < 0 or not (seconds or zero):
        raise bad_args(f"--{flag} {seconds:g}s: give {'0 or more' if zero else 'more than 0'}, such as 5s")
    return seconds


def pairs_of(invocation: Invocation, flag: str) -> dict[str, str]:
    """Return a flag that lists ``name=value``, or raise a ``CommandError`` if it lists something else."""
    pairs = {}
    for text in invocation.flags.texts(flag):
        name, equals, value = text.partition("=")
        if not name or not equals:
            raise bad_args(f"--{flag} {text}: give name=value")
        pairs[name] = value
    return pairs


def supervised(
    invocation: Invocation, work: Callable[[Client, Supervisor], Awaitable[T]], *, drains: bool = False
) -> T:
    """Return the result of ``work(client, programs)``; ``drains`` is the supervisor's.

    Raises:
        CommandError: ``work`` raised it; or a recipe failed, then with a code that is unlike those of programs.
    """

    async def run(client: Client) -> T:
        try:
            async with Supervisor(invocation, drains=drains) as programs:
                return await work(client, programs)
        except RecipeError as error:
            raise CommandError(EXIT_KVCTL_FAILED, str(error)) from None

    return connected(invocation, run)
