"""Schedules file updates. Each round renders and installs all files in a thread; the event loop watches the store."""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

from kvserver.system.sd_notify import notify_ready
from kvserver.system.textfile import readable
from recipes.client.client import Client
from recipes.client.key_ranges import to_text
from recipes.config.documents.alignment import unified_diff
from recipes.ctl.core.exit_codes import EXIT_ERROR, EXIT_INVALID_INPUT, CommandError, as_command_error
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.sidecar.resolver import HostResolver
from recipes.ctl.sidecar.serving import on_hangup, when_reachable
from recipes.ctl.sidecar.template.installing import InstallError, content_of, install
from recipes.ctl.sidecar.template.rendering import FileRenderer, RenderError
from recipes.ctl.sidecar.template.targets import TargetFile, groups_of
from recipes.ctl.sidecar.view import Selection, StableView, Values
from recipes.errors import ClientError, DeadlineExceededError

URGENT_SECONDS = 0.2
"""Debounce delay after an outage: just long enough for the other watches to deliver their changes."""

RETRY_SECONDS_MIN = 2.0
RETRY_SECONDS_MAX = 60.0
"""Bounds of the exponential backoff after a failed write, check or reload."""

FIRST_LOOKUP_SECONDS = 10.0
LOOKUP_SECONDS = 1.0
"""How long the first round and later rounds wait for a new host name. A slower lookup triggers another round."""


class Debouncer:
    """Batches changes until there have been none for ``quiet_seconds``, or the first is ``seconds_max`` old."""

    def __init__(self, quiet_seconds: float, seconds_max: float) -> None:
        self._quiet_seconds = quiet_seconds
        self._seconds_max = seconds_max
        self._timer: asyncio.TimerHandle | None = None
        self._latest = math.inf
        self._due = asyncio.Event()

    def note(self, *, is_urgent: bool = False) -> None:
        """Record a change."""
        loop = asyncio.get_running_loop()
        self._latest = min(self._latest, loop.time() + (URGENT_SECONDS if is_urgent else self._seconds_max))
        if self._timer is not None:
            self._timer.cancel()
        self._timer = loop.call_at(min(self._latest, loop.time() + self._quiet_seconds), self._due.set)

    async def wait(self) -> None:
        """Wait until the batched changes are due."""
        await self._due.wait()
        self._due.clear()
        self._latest = math.inf


class FileUpdater:
    """Keeps the target files up to date.

    Raises:
        CommandError: A template cannot be read or parsed.
    """

    def __init__(self, invocation: Invocation, client: Client, targets: Sequence[TargetFile]) -> None:
        self._invocation = invocation
        self._flags = invocation.flags
        self._loop = asyncio.get_running_loop()
        self._groups = groups_of(targets)
        self._changes = Debouncer(self._flags.seconds("wait"), self._flags.seconds("max-wait"))
        self._view = StableView(client, lambda _, is_late: self._changes.note(is_urgent=is_late))
        self._read_in_round: dict[Selection, Values] = {}
        self._resolver = HostResolver(self._changes.note)
        self._hosts_in_round: set[str] = set()
        self._lookup_seconds = FIRST_LOOKUP_SECONDS
        self._was_rejected = False
        self._needs_retry = False
        self._is_ready = False
        with as_command_error(EXIT_INVALID_INPUT, RenderError):
            self._renderers = {
                target: FileRenderer(target, self._read, self._resolve, invocation.environ) for target in targets
            }

    async def follow(self) -> None:
        """Write the files now, and again after changes, failures and SIGHUP, until cancelled.

        Raises:
            CommandError: A read was rejected before all files were first written, so no change would trigger a retry.
        """
        was_current, delay = False, RETRY_SECONDS_MIN
        on_hangup(lambda: self._changes.note(is_urgent=True))
        while True:
            was_current |= await when_reachable(self._update_or_keep)
            if self._was_rejected and not was_current:
                raise CommandError(EXIT_ERROR, None)
            self._notify_if_ready()
            with suppress(TimeoutError):
                async with asyncio.timeout(delay if self._needs_retry else None):
                    await self._changes.wait()
            delay = min(2 * delay, RETRY_SECONDS_MAX) if self._needs_retry else RETRY_SECONDS_MIN

    async def _update_or_keep(self) -> bool:
        try:
            return await self.update()
        except ClientError:
            # The cluster is unreachable, but the existing files stay in use, so the updater may still report that it is
            # ready.
            self._notify_if_ready()
            raise

    def _notify_if_ready(self) -> None:
        """Notify systemd once every file exists, even if an outdated version had to be kept."""
        if not self._is_ready and all(os.path.exists(target.destination) for target in self._renderers):
            self._is_ready = True
            notify_ready()

    async def update(self) -> bool:
        """Write the files that have changed. Return whether all files are up to date.

        Raises:
            ClientError: A template reads uncached keys while the cluster is unreachable.
        """
        self._read_in_round, self._hosts_in_round = {}, set()
        self._was_rejected = self._needs_retry = False
        is_current = True
        for group in self._groups:
            updating = self._loop.run_in_executor(None, self._update, group)
            try:
                await asyncio.wait({updating})
            except asyncio.CancelledError:
                # Let the thread finish, so that no file is left installed without having been checked.
                await asyncio.gather(updating, return_exceptions=True)
                raise
            is_current &= updating.result()
        self._resolver.keep_only(self._hosts_in_round)
        self._lookup_seconds = LOOKUP_SECONDS
        # Drop unused watches only after a full success, because a template that failed has not read all the keys that
        # it needs.
        if is_current:
            await self._view.keep_only(self._read_in_round)
        return is_current

    async def aclose(self) -> None:
        """Stop watching the store."""
        self._resolver.close()
        await self._view.close()

    async def _look_up(self, hosts: Collection[str]) -> dict[str, list[str]]:
        """Return the addresses of hosts; IPv6 only where there is no IPv4, since many programs listen on IPv4 alone."""
        if lookups := self._resolver.follow(hosts):
            await asyncio.wait(lookups, timeout=self._lookup_seconds)
        found = {host: self._resolver.addresses(host) for host in hosts}
        return {host: [str(ip) for ip in ips if ip.version == ips[0].version] for host, ips in found.items()}

    # The methods below run on the worker thread.

    def _read(self, selection: Selection) -> Values:
        if selection not in self._read_in_round:
            reading = asyncio.run_coroutine_threadsafe(self._view.read(selection), self._loop)
            try:
                self._read_in_round[selection] = reading.result()
            except ClientError:
                self._was_rejected = True
                raise
        return self._read_in_round[selection]

    def _resolve(self, hosts: Collection[str]) -> Mapping[str, list[str]]:
        self._hosts_in_round.update(hosts)
        return asyncio.run_coroutine_threadsafe(self._look_up(hosts), self._loop).result()

    def _update(self, group: Sequence[TargetFile]) -> bool:
        try:
            contents = {target: self._renderers[target].render(content_of(target.destination)) for target in group}
            if self._flags.on("dry-run"):
                for target, content in contents.items():
                    self._print_difference(target, content)
            else:
                for target in install(contents, self._invocation.environ, self._flags.seconds("reload-timeout")):
                    self._invocation.eprint(f"wrote {target.destination}")
        except DeadlineExceededError:
            # This error is a subclass of OSError, so keep the next clause from catching it.
            raise
        except (RenderError, InstallError, OSError) as error:
            self._needs_retry |= not isinstance(error, RenderError)
            names = ", ".join(str(target.destination) for target in group)
            self._invocation.eprint(f"{names} left unchanged: {error}")
            for line in error.output if isinstance(error, InstallError) else ():
                self._invocation.eprint(line)
            return False
        return True

    def _print_difference(self, target: TargetFile, content: bytes) -> None:
        name = str(target.destination)
        old, new = (
            [to_text(line) for line in data.splitlines(keepends=True)]
            for data in (content_of(target.destination) or b"", content)
        )
        for line in unified_diff(old, new, name, name, end="\n"):
            line = readable(line, keep="\n\t")
            self._invocation.write(line if line.endswith("\n") else f"{line}\n\\ No newline at end of file\n")
