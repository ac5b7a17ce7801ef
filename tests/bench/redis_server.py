"""A Redis server that is as durable as one member, for the peers that need one."""

from __future__ import annotations

import shutil
import subprocess
from importlib.metadata import version
from importlib.util import find_spec

from tests.support.processes import ServerProcess


def missing_libraries(*libraries: str) -> list[str]:
    """Return which of these libraries are not installed, each with its installation command."""
    return [f"{name} is not installed: pip install -e '.[bench]'" for name in libraries if not find_spec(name)]


def missing(*libraries: str) -> list[str]:
    """Return what is not installed of the server and these libraries, each with its installation command."""
    found = missing_libraries(*libraries)
    if not shutil.which("redis-server"):
        found.append(
            "redis-server is not installed: micromamba create -p DIR -c conda-forge redis-server, and add DIR/bin to "
            "PATH; or apt-get install redis-server"
        )
    return found


def versions(*libraries: str) -> str:
    """Return the versions of the server and these libraries."""
    server = subprocess.check_output(["redis-server", "--version"], text=True).partition("v=")[2].split()[0]
    return ", ".join([f"Redis {server}", *(f"`{name}` {version(name)}" for name in libraries)])


class RedisProcess(ServerProcess):
    """One Redis server that syncs each write before it responds."""

    def command(self) -> list[str]:
        """Return the command line."""
        place = ["--bind", "127.0.0.1", "--port", str(self.port), "--dir", str(self.data_dir)]
        return ["redis-server", *place, "--appendonly", "yes", "--appendfsync", "always", "--save", ""]

    def _healthy(self) -> bool:
        return "Ready to accept connections" in self.log_tail()
