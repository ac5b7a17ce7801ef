"""A member notes each second which revision is the newest, so that people can name a state by the time of day.

Periodic compaction also reads these times at a start, so that its retention survives restarts.

Writes know nothing of this. A sighting is a linearizable read: a member that lags or is cut off has a gap in its
sightings, never a wrong one.

The file ``member/times`` carries them over a restart: records of time, revision and checksum. It is written on a
thread, after the revision has changed, and once more at a stop; it is never synced. What is lost or damaged is another
gap. The checksums begin with the data directory's random id, so that a file left by another store counts for nothing.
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
from kvserver.node.core.revision_time_index import Sightings
from kvserver.node.core.transport import Done, Result
from kvserver.node.service import NodeService, outcome
from kvserver.proto.times_pb2 import LocateRequest, LocateResponse, Sighting

log = logging.getLogger(__name__)

EARLY_SECONDS = 0.02
"""A sighting comes so long before each full second, since those are the moments that people ask for."""

_SIGHTING = struct.Struct("<qq")
_RECORD = struct.Struct(f"<{_SIGHTING.size}sI")


class RevisionTimes:
    """The sightings of one member: makes them, keeps them, and answers from them.

    Args:
        node: the member.
        path: the file.
        owner: the random id of the data directory.
        wall_clock: returns the seconds since 1970.
    """

    def __init__(self, node: NodeService, path: Path, owner: str, wall_clock: Callable[[], float] = time.time) -> None:
        self._node = node
        self._path = path
        self._seed = crc32(owner.encode())
        self._wall_clock = wall_clock
        self._sightings = Sightings()
        self._saved = 0
        """How many sightings are in the file as they are here."""
        self._is_failing = False
        self._is_open = True
        self._saving: asyncio.Future[None] | None = None

    def load(self) -> None:
        """Read the file, if there is one. Blocks."""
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
                self._sightings.add(*_SIGHTING.unpack(body))
        self._saved = count if count == len(self._sightings) else 0

    def ages(self) -> Iterator[tuple[float, int]]:
        """Yield (least age in seconds, revision) of the loaded sightings, oldest first, for periodic compaction."""
        newest = self._node.response_header().revision  # later ones may have been lost, and be given to other writes
        for age, revision in self._sightings.ages(self._present().unix_ms):
            yield age, min(revision, newest)

    async def run(self) -> None:
        """Look each second, until cancelled."""
        while True:
            await self.look()
            pause = -(self._wall_clock() + EARLY_SECONDS) % 1
            await asyncio.sleep(pause if pause > EARLY_SECONDS else pause + 1)  # timers may fire a little early

    async def look(self) -> None:
        """Note the newest revision, if the leader confirms it in time."""
        if not self._node.leader_id:
            return
        began = self._wall_clock()
        try:
            await outcome(self._node.confirm_read)
        except KvError as error:
            log.debug("no time is noted for the newest revision: %s", error)
            return
        if self._wall_clock() - began > limits.SIGHTING_SECONDS_MAX:
            return
        present, sightings = self._present(), self._sightings
        is_news = not sightings or sightings.revisions[-1] != present.revision
        self._saved = min(self._saved, sightings.add(present.unix_ms, present.revision))
        if len(sightings) > limits.SIGHTINGS_MAX:
            sightings.thin(limits.SIGHTINGS_MAX // 4, limits.SIGHTINGS_MAX // 8)
            self._saved = 0
        if is_news:
            self._saving = asyncio.get_running_loop().run_in_executor(None, self._save)
            await asyncio.shield(self._saving)

    async def wait_saved(self) -> None:
        """Save until when the last revision was seen; after :meth:`run` was cancelled."""
        saving, self._saving = self._saving, None
        if saving is not None:
            await saving
        was_open, self._is_open = self._is_open, False
        if was_open and self._saved < len(self._sightings):
            self._save()  # nobody is served any more, and an ending interpreter starts no thread

    def locate(self, request: LocateRequest, done: Done) -> None:
        """Report the sightings around a moment, and around revisions."""

        def confirmed(result: Result) -> None:
            if isinstance(result, KvError):
                done(result)
                return
            present = self._present()
            response = LocateResponse(
                present=present,
                of_moment=self._sightings.around_moment(request.unix_ms, present),
                of_revisions=[self._sightings.around_revision(each, present) for each in request.revisions],
            )
            done(response.SerializeToString())

        if len(request.revisions) > limits.LOCATED_REVISIONS_MAX:
            done(KvError(f"kvserver: ask for {limits.LOCATED_REVISIONS_MAX} revisions at most", Code.INVALID_ARGUMENT))
        else:
            self._node.confirm_read(confirmed)

    def _present(self) -> Sighting:
        # Rounded up: the revision was surely written by then.
        return Sighting(unix_ms=int(self._wall_clock() * 1000) + 1, revision=self._node.response_header().revision)

    def _save(self) -> None:
        sightings, start = self._sightings, self._saved
        bodies = map(_SIGHTING.pack, sightings.unix_ms[start:], sightings.revisions[start:])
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
            self._saved, self._is_failing = len(sightings), False

    def _failed(self, error: OSError) -> None:
        if not self._is_failing:
            log.warning("the times of revisions will not outlast a restart: %s", error)
        self._is_failing = True
