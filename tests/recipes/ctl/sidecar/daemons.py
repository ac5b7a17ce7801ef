"""Programs that run beside a test: ``kvctl``, and those that it serves."""

from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import dns.message
import dns.query
import pytest

from tests.support.waiting import until
from tests.tools.pages import ROOT

SECONDS = 60
TEMPLATES = ROOT / "examples/templates"
PATH = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"], "/usr/sbin", "/lib/systemd"])


def needs(*programs: str) -> pytest.MarkDecorator:
    """Skip a test where programs are missing; ``.ci/run`` installs them."""
    missing = [name for name in programs if not shutil.which(name, path=PATH)]
    return pytest.mark.skipif(bool(missing), reason=f"not installed: {', '.join(missing)}")


def listens(port: int) -> bool:
    """Return whether a program takes connections at a port of this machine."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def addresses(port: int, name: str) -> list[str]:
    """Return the addresses that a name server has for a name, sorted."""
    response = dns.query.udp(dns.message.make_query(name, "A"), "127.0.0.1", SECONDS, port)
    return sorted(record.address for records in response.answer for record in records)


class Daemons(ExitStack):
    """Starts programs in a folder, with one log for all, and ends them at its own end."""

    def __init__(self, folder: Path, endpoint: str) -> None:
        super().__init__()
        self.folder = folder
        self.endpoint = endpoint
        self._environ = {**os.environ, "PATH": PATH, "KVCTL_ENDPOINTS": endpoint}
        self._log = folder / "daemons.log"
        self._log.touch()
        self.push(self._show_log)

    def log(self) -> str:
        """Return what all have printed."""
        return self._log.read_text()

    def logged(self, pattern: str) -> str:
        """Wait until the log has a pattern; return its first match, or the group in that."""
        until(lambda: re.search(pattern, self.log()), f"nobody said {pattern}")
        return re.findall(pattern, self.log())[0]

    def start(self, *command: object, **environ: str) -> subprocess.Popen[bytes]:
        """Start a program in a process group of its own."""
        with self._log.open("ab") as log:
            process = subprocess.Popen(
                list(map(str, command)),
                cwd=self.folder,
                env=self._environ | environ,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.callback(self._end, process)
        return process

    def name_server(self, *flags: str) -> int:
        """Start ``kvctl dns``; return its port when it answers."""
        self.start("kvctl", "dns", "--listen=127.0.0.1:0", *flags)
        return int(self.logged(r"Answering for .*:(\d+)\n"))

    def _show_log(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:
            print(self.log()[-8000:])

    @staticmethod
    def _end(process: subprocess.Popen[bytes]) -> None:
        if process.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        process.wait()
