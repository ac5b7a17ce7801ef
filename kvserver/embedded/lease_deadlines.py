"""Makes leases keep expiring while no embedded server runs, even if the last server was killed.

A normal server resets each lease to its full TTL when it restarts, because the holder could not renew it meanwhile. An
embedded server, however, restarts whenever a script uses it. With that rule, an expiring key or the lock of a killed
process would never expire. Nor do live holders need the rule, because they start the next server themselves.

So the server appends a lease's wall-clock deadline to a file before it acknowledges a grant or a renewal. Each line is
a self-contained JSON object. It is valid only for the next Raft term, because any other server that ran in between may
have renewed the leases. A lease without a line gets its full TTL again. A server that exits because it has no clients
compacts the file to a single line.

A write to the page cache survives a crash of the process, and a power loss ends the lease holders too. The file is
therefore synced only when a deadline has moved by more than ``limits.LEASE_GRACE_SECONDS``.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import time
from collections.abc import Iterable
from contextlib import suppress
from io import FileIO

import orjson

from kvserver import limits
from kvserver.lease.lessor import Lessor
from kvserver.storage import OsFileSystem
from kvserver.system import disk_sync
from kvserver.system.clock import continuous_time

log = logging.getLogger(__name__)

_POLL_SECONDS = 0.01

_CLOCK_STEP_SECONDS = 1.0
"""If the wall clock is set by more than this, the recorded deadlines are converted again."""

_LINES_MIN = 10_000
"""The file is compacted when it has this many more lines than there are leases."""


def _wall_clock_offset() -> float:
    return time.time() - continuous_time()


class LeaseDeadlines:
    """The file of deadlines, for a member that has just become the leader.

    Args:
        lessor: The member's leases.
        term: Its Raft term.
        path: The file.
    """

    def __init__(self, lessor: Lessor, term: int, path: str) -> None:
        self._lessor = lessor
        self._term = term
        self._path = path
        self._file: FileIO | None = None
        self._lines = 0
        self._offset = _wall_clock_offset()
        self._deadlines: dict[int, float] = {}
        """By lease, on the monotonic clock. Unlike the lessor's, they include no grace period."""
        self._unsynced: dict[int, float] = {}
        """For each lease whose latest line is not synced, the earliest deadline on disk after a power loss."""

    async def restore(self, *, may_have_users: bool) -> None:
        """Shorten the leases to their deadlines, start recording, and wait until the overdue ones are revoked.

        Args:
            may_have_users: Users of the last server may be alive. They get a grace period to reconnect.
        """
        saved, was_in_use = self._read()
        grace = limits.EMBEDDED_RECONNECT_SECONDS if was_in_use and may_have_users else 0.0
        now = continuous_time()
        overdue = []
        for lease in self._lessor.all():
            assert lease.expiry is not None
            deadline = min(lease.expiry, saved.get(lease.lease_id, float("inf")) - self._offset)
            self._deadlines[lease.lease_id] = deadline
            expiry = max(deadline, min(deadline, now) + grace)
            self._lessor.shorten(lease.lease_id, expiry)
            if expiry <= now:
                overdue.append(lease.lease_id)
        self._rewrite(is_in_use=True)
        self._lessor.on_extended = self._record
        give_up_at = now + limits.EMBEDDED_EXPIRY_SECONDS_MAX
        while any(map(self._lessor.exists, overdue)) and continuous_time() < give_up_at:  # noqa: ASYNC110, ticks revoke
            await asyncio.sleep(_POLL_SECONDS)

    def maintain(self) -> None:
        """Rewrite the file if it has grown large, or the wall clock was set."""
        was_clock_set = abs(_wall_clock_offset() - self._offset) > _CLOCK_STEP_SECONDS
        if was_clock_set or self._lines > len(self._lessor) + _LINES_MIN:
            self._rewrite(is_in_use=True)

    def close(self, *, is_unused: bool) -> None:
        """Stop recording. The server must have stopped, so that no renewal follows."""
        self._lessor.on_extended = None
        if is_unused:
            self._rewrite(is_in_use=False)
        if self._file is not None:
            self._file.close()

    def _read(self) -> tuple[dict[int, float], bool]:
        """Return the previous server's lease deadlines, and whether it still had clients when it ended."""
        deadlines: dict[int, float] = {}
        was_in_use = False
        with suppress(FileNotFoundError), open(self._path, "rb") as file:
            for line in file:
                try:
                    saved = orjson.loads(line)
                    if saved["term"] == self._term - 1:
                        deadlines.update((lease_id, float(deadline)) for lease_id, deadline in saved["deadlines"])
                        was_in_use = was_in_use or "in_use" in saved
                except (ValueError, KeyError, TypeError):
                    log.info("ignoring an incomplete line of lease deadlines")
        return deadlines, was_in_use

    def _record(self, lease_id: int, deadline: float) -> None:
        durable = self._unsynced.setdefault(lease_id, self._deadlines.get(lease_id, deadline))
        self._deadlines[lease_id] = deadline
        self._lines += 1
        if self._file is None:
            return
        try:
            self._append(self._file, [(lease_id, deadline)], is_in_use=True)
            if deadline - durable > limits.LEASE_GRACE_SECONDS:
                disk_sync.fsync(self._file.fileno())
                self._unsynced.clear()
        except OSError as error:
            self._discard(error)

    def _append(self, file: FileIO, deadlines: Iterable[tuple[int, float]], *, is_in_use: bool) -> None:
        fields = {"term": self._term, "deadlines": [(lease_id, each + self._offset) for lease_id, each in deadlines]}
        line = orjson.dumps(fields | {"in_use": True} if is_in_use else fields, option=orjson.OPT_APPEND_NEWLINE)
        if file.write(line) != len(line):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _rewrite(self, *, is_in_use: bool) -> None:
        self._deadlines = {each: deadline for each, deadline in self._deadlines.items() if self._lessor.exists(each)}
        self._unsynced.clear()
        self._offset = _wall_clock_offset()
        self._lines = 0
        if self._file is not None:
            # Close the file first, because Windows cannot replace an open file.
            self._file.close()
            self._file = None
        temporary = f"{self._path}.new"
        try:
            with FileIO(temporary, "w") as file:
                self._append(file, self._deadlines.items(), is_in_use=is_in_use)
                if self._deadlines:
                    disk_sync.fsync(file.fileno())
            os.replace(temporary, self._path)
            if self._deadlines:
                OsFileSystem().fsync_dir(os.path.dirname(self._path) or os.curdir)
            self._file = FileIO(self._path, "a")
        except OSError as error:
            self._discard(error)

    def _discard(self, error: OSError) -> None:
        """Delete the file until the next rewrite. An outdated line would end a lease early; a missing one cannot."""
        log.info("cannot save the lease deadlines", extra={"error": str(error)})
        if self._file is not None:
            self._file.close()
            self._file = None
        with suppress(FileNotFoundError):
            os.unlink(self._path)
