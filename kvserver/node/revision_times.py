"""Samples the current revision every second, so that users can refer to a state by wall-clock time.

Periodic compaction also reads the samples at startup, so that its retention survives restarts.

The write path is not involved. Each sample is a linearizable read, so a lagging or partitioned member has gaps in its
samples, but never a wrong one.

The samples are persisted in ``member/times`` as records of time, revision and checksum. The file is written on a thread
after the revision changes, and at shutdown. It is never synced: lost or damaged records become gaps. The checksums are
seeded with the data directory's random id, so a file left by another store is ignored.
"""

from __future__ import annotations

import asyncio
import logging
import os
import struct
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from zlib import crc32

from kvserver import limits
from kvserver.errors import Code, KvError
from kvserver.node.core.revision_time_index import RevisionTimeIndex
from kvserver.node.core.transport import Done, Result
from kvserver.node.service import NodeService, outcome
from kvserver.proto.times_pb2 import LocateRequest, LocateResponse, Sighting

log = logging.getLogger(__name__)

EARLY_SECONDS = 0.02
"""Samples are taken this long before each full second, because users query full seconds."""

_SIGHTING = struct.Struct("<qq")
_RECORD = struct.Struct(f"<{_SIGHTING.size}sI")


class RevisionTimes:
    """Records, persists and queries one member's revision samples.

    Args:
        node: the facade.
        path: the sample file.
        owner: the random id of the data directory.
        wall_clock: returns Unix time in seconds.
    """

    def __init__(self, node: NodeService, path: Path, owner: str, wall_clock: Callable[[], float] = time.time) -> None:
        self._node = node
        self._path = path
        self._seed = crc32(owner.encode())
        self._wall_clock = wall_clock
        self._index = RevisionTimeIndex()
        self._saved = 0
        """The number of samples that are up to date in the file."""
        self._is_failing = False
        self._is_open = True
        self._saving: asyncio.Future[None] | None = None

    def load(self) -> None:
        """Load the file if it exists. Blocking."""
        try:
            data = self._path.read_bytes()
        except FileNotFoundError:
            return
        except OSError as error:
            self._failed(error)
            return
        count = len(data) // _RECORD.size
        for body, checksum in _RECORD.iter_unpack(data[: count * _RECORD.size]):
            if crc32(body, self._seed) == checksum:
                self._index.add(*_SIGHTING.unpack(body))
        self._saved = count if count == len(self._index) else 0

    def ages(self) -> Iterator[tuple[float, int]]:
        """Yield (minimum age in seconds, revision) for the loaded samples, oldest first, for periodic compaction."""
        # Cap the samples at the current revision. Later revisions belong to lost writes, and the store may reuse them.
        newest = self._node.response_header().revision
        for age, revision in self._index.ages(self._present().unix_ms):
            yield age, min(revision, newest)

    async def run(self) -> None:
        """Take a sample every second until cancelled."""
        while True:
            await self.sample()
            pause = -(self._wall_clock() + EARLY_SECONDS) % 1
            # A very short pause means that the last timer fired early. Skip it, so that no second is sampled twice.
            await asyncio.sleep(pause if pause > EARLY_SECONDS else pause + 1)

    async def sample(self) -> None:
        """Record the current revision, if the leader confirms it in time."""
        if not self._node.leader_id:
            return
        began = self._wall_clock()
        try:
            await outcome(self._node.confirm_read)
        except KvError as error:
            log.debug("could not record the time of the current revision: %s", error)
            return
        if self._wall_clock() - began > limits.REVISION_TIME_CONFIRM_SECONDS_MAX:
            return
        present, index = self._present(), self._index
        has_changed = not index or index.revisions[-1] != present.revision
        self._saved = min(self._saved, index.add(present.unix_ms, present.revision))
        if len(index) > limits.REVISION_TIMES_MAX:
            index.thin(limits.REVISION_TIMES_MAX // 4, limits.REVISION_TIMES_MAX // 8)
            self._saved = 0
        if has_changed:
            self._saving = asyncio.get_running_loop().run_in_executor(None, self._save)
            await asyncio.shield(self._saving)

    async def wait_saved(self) -> None:
        """Save the final samples. Call this after cancelling :meth:`run`."""
        saving, self._saving = self._saving, None
        if saving is not None:
            await saving
        was_open, self._is_open = self._is_open, False
        if was_open and self._saved < len(self._index):
            # Save without a thread, because an exiting interpreter cannot start one. Blocking is harmless once serving
            # has ended.
            self._save()

    def locate(self, request: LocateRequest, done: Done) -> None:
        """Return the samples that bracket the requested time and revisions."""

        def confirmed(result: Result) -> None:
            if isinstance(result, KvError):
                done(result)
                return
            present = self._present()
            response = LocateResponse(
                present=present,
                of_moment=self._index.around_moment(request.unix_ms, present),
                of_revisions=[self._index.around_revision(each, present) for each in request.revisions],
            )
            done(response.SerializeToString())

        if len(request.revisions) > limits.LOCATED_REVISIONS_MAX:
            done(
                KvError(
                    f"kvserver: at most {limits.LOCATED_REVISIONS_MAX} revisions are allowed per request",
                    Code.INVALID_ARGUMENT,
                )
            )
        else:
            self._node.confirm_read(confirmed)

    def _present(self) -> Sighting:
        # Round up, so that the revision was certainly written by this time.
        return Sighting(unix_ms=int(self._wall_clock() * 1000) + 1, revision=self._node.response_header().revision)

    def _save(self) -> None:
        index, start = self._index, self._saved
        bodies = map(_SIGHTING.pack, index.unix_ms[start:], index.revisions[start:])
        try:
            with open(self._path, "r+b", opener=lambda path, flags: os.open(path, flags | os.O_CREAT, 0o600)) as file:
                size = file.seek(0, os.SEEK_END)
                file.seek(start * _RECORD.size)
                file.writelines(_RECORD.pack(body, crc32(body, self._seed)) for body in bodies)
                if file.tell() < size:
                    file.truncate()
        except OSError as error:
            self._failed(error)
        else:
            self._saved, self._is_failing = len(index), False

    def _failed(self, error: OSError) -> None:
        if not self._is_failing:
            log.warning("revision times will not survive a restart: %s", error)
        self._is_failing = True
