"""``template``: renders files from the store and keeps them up to date.

``targets`` lists the files, ``rendering`` generates them, ``installing`` replaces them, ``updater`` decides when.

Start with ``updater.py``.
"""

from __future__ import annotations

from contextlib import aclosing

from recipes.client.client import Client
from recipes.ctl.core.application import connected
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.sidecar.serving import require, until_stopped
from recipes.ctl.sidecar.template.targets import targets_of


def run(invocation: Invocation) -> None:
    """Write the files once, or keep them up to date until interrupted."""
    require("jinja2", "Jinja2", "template")
    from recipes.ctl.sidecar.template.updater import FileUpdater

    flags = invocation.flags
    targets = targets_of(invocation.words, flags)
    if min(flags.seconds("wait"), flags.seconds("max-wait")) < 0 or flags.seconds("reload-timeout") <= 0:
        raise bad_args("--wait and --max-wait must be 0 or more, --reload-timeout more than 0")

    async def keep(client: Client) -> None:
        async with aclosing(FileUpdater(invocation, client, targets)) as updater:
            if not flags.on("once") and not flags.on("dry-run"):
                await until_stopped(updater.follow())
            elif not await until_stopped(updater.update()):
                raise CommandError(EXIT_ERROR, None)

    with invocation.background_log():
        connected(invocation, keep)
