"""Shared setup for commands that run programs: the client, the supervisor and the exit code for kvctl's failures."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from recipes.client.client import Client
from recipes.ctl.core.application import connected
from recipes.ctl.core.exit_codes import CommandError
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.process.child import EXIT_KVCTL_FAILED
from recipes.ctl.process.supervisor import ProgramSupervisor
from recipes.errors import RecipeError

T = TypeVar("T")


def supervised(
    invocation: Invocation, work: Callable[[Client, ProgramSupervisor], Awaitable[T]], *, drains: bool = False
) -> T:
    """Return the result of ``work(client, programs)``. ``drains`` is passed to the supervisor.

    Raises:
        CommandError: Raised by ``work``, or a recipe failed. The latter has an exit code reserved for kvctl.
    """

    async def run(client: Client) -> T:
        try:
            async with ProgramSupervisor(invocation, drains=drains) as programs:
                return await work(client, programs)
        except RecipeError as error:
            raise CommandError(EXIT_KVCTL_FAILED, str(error)) from None

    with invocation.background_log():
        return connected(invocation, run)
