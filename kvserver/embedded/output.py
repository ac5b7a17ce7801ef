"""Where an embedded server writes: a bounded log file, and the report of its start to the waiting clients."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from io import TextIOWrapper

from kvserver import limits
from kvserver.system.embedded_files import REPORT_MARK, EmbeddedFiles


class Output:
    """Owns the process's standard output and error, which begin as a pipe to the client that started it."""

    def __init__(self, files: EmbeddedFiles) -> None:
        self._files = files
        self._pipe: int | None = os.dup(1)
        # Ignore a broken pipe, because the client that started this server may have exited.
        with suppress(OSError):
            os.write(self._pipe, REPORT_MARK)

    def open_log(self) -> None:
        """Send both streams to the log file, so that it also gets the output of a crash."""
        with open(self._files.log, "ab") as log:
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
        assert isinstance(sys.stderr, TextIOWrapper)
        # Write the log in UTF-8, regardless of the locale that was inherited from the client.
        sys.stderr.reconfigure(encoding="utf-8", errors="backslashreplace")
        self.rotate_log()

    def rotate_log(self) -> None:
        """Move a large log's contents to ``server.log.1``. Copies, because Windows cannot rename an open file."""
        if os.fstat(2).st_size <= limits.EMBEDDED_LOG_BYTES_MAX:
            return
        # On a full disk, dropping the old lines is better than stopping the server.
        with suppress(OSError), open(self._files.log, "rb") as log, open(f"{self._files.log}.1", "wb") as old:
            log.seek(-limits.EMBEDDED_LOG_BYTES_MAX, os.SEEK_END)
            old.write(log.read())
        os.ftruncate(2, 0)

    def report_ready(self) -> None:
        """Report a successful start."""
        if self._pipe is not None:
            os.close(self._pipe)
            self._pipe = None

    def report_failure(self, cause: str) -> None:
        """Report why the start failed. Does nothing after a successful start."""
        if self._pipe is None:
            return
        data = cause.encode(errors="backslashreplace")
        # Writing the file can fail too, for example if the start failed because the disk is full.
        with suppress(OSError), open(self._files.failure, "wb") as failure:
            failure.write(data)
        # Ignore a broken pipe, because the client that started this server may have exited.
        with suppress(OSError):
            os.write(self._pipe, data)
