"""``kvctl <group> delete NAME``: the shared implementation of the recipes' delete commands."""

from __future__ import annotations

from collections.abc import Callable, Coroutine

from recipes.client.client import Client
from recipes.ctl.core.application import connected, print_json
from recipes.ctl.core.invocation import Invocation


def run_delete(
    invocation: Invocation, kind: str, delete: Callable[[Client, str, bool], Coroutine[None, None, int]]
) -> None:
    """Run ``delete(client, name, force)`` for the command's only argument, and print how many keys it removed."""
    invocation.expect_words(1, f"expected one {kind} name: {invocation.command.use_line}")
    name, force = invocation.words[0], invocation.flags.on("force")
    print_deleted(invocation, f"{kind} {name}", connected(invocation, lambda client: delete(client, name, force)))


def print_deleted(invocation: Invocation, what: str, count: int) -> None:
    """Print the result of a delete command."""
    if invocation.printer().name == "json":
        print_json(invocation, {"deleted": count})
    elif count:
        invocation.line(f"{what} deleted: {count} {'key' if count == 1 else 'keys'} removed")
    else:
        invocation.line(f"{what} does not exist: nothing removed")
