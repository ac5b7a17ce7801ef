"""Runs a check in a forked child process."""

from __future__ import annotations

import os
import traceback
from collections.abc import Callable


def in_child(check: Callable[[], None]) -> None:
    """Run a check in a forked child, and fail if it fails."""
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        text = ""
        try:
            check()
        except BaseException:
            text = traceback.format_exc()
        finally:
            os.write(writer, text.encode())
            os._exit(0)
    os.close(writer)
    with open(reader, encoding="utf-8") as file:
        failure = file.read()
    os.waitpid(pid, 0)
    assert not failure, failure
