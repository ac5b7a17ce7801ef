"""When files are written. A round renders and installs all of them, on a thread; the loop follows the store."""

from __future__ import annotations

import asyncio
import difflib
import math
from collections.abc import Mapping, Sequence

from kvserver.supervisor import tell_ready
from recipes.client.client import Client
from recipes.client.keys import to_text
from recipes.ctl.core.exits import EXIT_ERROR, EXIT_INVALID_INPUT, CommandError
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.sidecar.serving import on_hangup, when_reachable
from recipes.ctl.sidecar.template.installing import InstallError, content_of, install
from recipes.ctl.sidecar.template.rendering import FileRenderer, RenderError
from recipes.ctl.sidecar.template.targets import TargetFile, groups_of
from recipes.ctl.sidecar.view import Selection, SteadyView
from recipes.errors import ClientError, DeadlineExceededError

URGENT_SECONDS = 0.2
"""After an outage changes wait only so long, for those that other watches bring of the same moment."""


class Debouncer:
    """Gathers changes until none has come for ``quiet_seconds``, or the first is ``seconds_max`` old."""

    def __init__(self, quiet_seconds: float, seconds_max: float) -> None:
        self._quiet_seconds = quiet_seconds
        self._seconds_max = seconds_max
        self._timer: asyncio.TimerHandle | None = None
        self._latest = math.inf
        self._due = asyncio.Event()

    def note(self, *, is_urgent: bool = False) -> None:
        """Take note of a change."""
        loop = asyncio.get_running_loop()
        self._latest = min(self._latest, loop.time() + (URGENT_SECONDS if is_urgent else self._seconds_max))
        if self._timer is not None:
            self._timer.cancel()
        self._timer = loop.call_at(min(self._latest, loop.time() + self._quiet_seconds), self._due.set)

    async def wait(self) -> None:
        """Return when changes are due."""
        await self._due.wait()
        self._due.clear()
        self._latest = math.inf


class FileKeeper:
    """Keeps files current.

    Raises:
        CommandError: a template cannot be read or parsed.
    """

    def __init__(self, invocation: Invocation, client: Client, targets: Sequence[TargetFile]) -> None:
        self._invocation = invocation
        self._flags = invocation.flags
        self._loop = asyncio.get_running_loop()
        self._groups = groups_of(targets)
        self._changes = Debouncer(self._flags.seconds("wait"), self._flags.seconds("max-wait"))
        self._view = SteadyView(client, lambda _, is_late: self._changes.note(is_urgent=is_late))
        self._read_in_round: dict[Selection, Mapping[str, bytes]] = {}
        self._was_refused = False
        try:
            self._renderers = {target: FileRenderer(target, self._read, invocation.environ) for target in targets}
        except RenderError as error:
            raise CommandError(EXIT_INVALID_INPUT, str(error)) from None

    async def follow(self) -> None:
        """Write the files at once, after changes, and at SIGHUP, until cancelled.

        Raises:
            CommandError: the servers refused a read before all files were written once. No change would ever follow.
        """
        is_ready = False
        on_hangup(lambda: self._changes.note(is_urgent=True))
        while True:
            if await when_reachable(self.update) and not is_ready:
                is_ready = True
                tell_ready()
            if self._was_refused and not is_ready:
                raise CommandError(EXIT_ERROR, None)
            await self._changes.wait()

    async def update(self) -> bool:
        """Write what has changed; return whether all files are current.

        Raises:
            ClientError: no server answers for what a template reads for the first time.
        """
        self._read_in_round = {}
        self._was_refused = False
        is_current = True
        for group in self._groups:
            updating = self._loop.run_in_executor(None, self._update, group)
            try:
                await asyncio.wait({updating})
            except asyncio.CancelledError:
                await asyncio.gather(updating, return_exceptions=True)  # leave no file unchecked
                raise
            is_current &= updating.result()
        if is_current:  # a template that failed has not read all that it needs
            await self._view.keep_only(self._read_in_round)
        return is_current

    async def aclose(self) -> None:
        """Stop following the store."""
        await self._view.close()

    # on the thread

    def _read(self, selection: Selection) -> Mapping[str, bytes]:
        if selection not in self._read_in_round:
            reading = asyncio.run_coroutine_threadsafe(self._view.read(selection), self._loop)
            try:
                self._read_in_round[selection] = reading.result()
            except ClientError:
                self._was_refused = True
                raise
        return self._read_in_round[selection]

    def _update(self, group: Sequence[TargetFile]) -> bool:
        try:
            contents = {target: self._renderers[target].render(content_of(target.destination)) for target in group}
            if self._flags.on("dry-run"):
                for target, content in contents.items():
                    self._print_difference(target, content)
            else:
                for target in install(contents, self._invocation.environ, self._flags.seconds("reload-timeout")):
                    self._invocation.complain(f"wrote {target.destination}")
        except DeadlineExceededError:  # an OSError too
            raise
        except (RenderError, InstallError, OSError) as error:
            names = ", ".join(str(target.destination) for target in group)
            self._invocation.complain(f"{names} left unchanged, since {error}")
            return False
        return True

    def _print_difference(self, target: TargetFile, content: bytes) -> None:
        name = str(target.destination)
        old, new = (
            [to_text(line) for line in data.splitlines(keepends=True)]
            for data in (content_of(target.destination) or b"", content)
        )
        for line in difflib.unified_diff(old, new, name, name):
            self._invocation.write(line if line.endswith("\n") else f"{line}\n\\ No newline at end of file\n")
