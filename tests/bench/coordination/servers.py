"""The servers of the comparison. Each is one process that syncs a write before it responds."""

from __future__ import annotations

import shutil
import socket
import subprocess
from pathlib import Path

from tests.bench import redis_server
from tests.support.processes import NodeProcess, ServerProcess

LIBRARIES = ("redis", "hiredis", "faststream", "kazoo")
ZOOKEEPER_JAR = Path("/usr/share/java/zookeeper.jar")


class NatsProcess(ServerProcess):
    """A NATS server with JetStream on files."""

    def command(self) -> list[str]:
        """Write the configuration, and return the command line."""
        settings = self.data_dir / "nats.conf"
        settings.write_text(f'jetstream {{\n  sync_interval: always\n  store_dir: "{self.data_dir}"\n}}\n')
        return ["nats-server", "--addr", "127.0.0.1", "--port", str(self.port), "--config", str(settings)]

    def _healthy(self) -> bool:
        return "Server is ready" in self.log_tail()


class ZooKeeperProcess(ServerProcess):
    """A standalone ZooKeeper server."""

    def command(self) -> list[str]:
        """Write the configuration, and return the command line."""
        settings = self.data_dir / "zoo.cfg"
        lines = ["clientPortAddress=127.0.0.1", f"clientPort={self.port}", f"dataDir={self.data_dir}"]
        settings.write_text("\n".join(lines))
        java = ["java", "-Dzookeeper.admin.enableServer=false", "-classpath", str(ZOOKEEPER_JAR)]
        return [*java, "org.apache.zookeeper.server.ZooKeeperServerMain", str(settings)]

    def _healthy(self) -> bool:
        try:
            with socket.create_connection(("127.0.0.1", self.port), timeout=2) as connection:
                connection.sendall(b"srvr")
                return connection.recv(4096).startswith(b"Zookeeper version")
        except OSError:
            return False


SERVERS: dict[str, type[ServerProcess]] = {
    "kvserver": NodeProcess,
    "NATS": NatsProcess,
    "Redis": redis_server.RedisProcess,
    "ZooKeeper": ZooKeeperProcess,
}


def missing_nats() -> list[str]:
    """Return the installation command of the NATS server, if that is not installed."""
    if shutil.which("nats-server"):
        return []
    return ["nats-server is not on PATH: go install github.com/nats-io/nats-server/v2@v2.15.3"]


def nats_version() -> str:
    """Return the version of the NATS server."""
    return subprocess.check_output(["nats-server", "--version"], text=True).rpartition("v")[2].strip()


def missing() -> list[str]:
    """Return what is not installed, each with its installation command."""
    found = redis_server.missing("nats", *LIBRARIES) + missing_nats()
    if not ZOOKEEPER_JAR.exists():
        found.append(f"{ZOOKEEPER_JAR} is missing: apt-get install zookeeper")
    return found


def versions() -> str:
    """Return the versions of the peers and their clients."""
    command = ["java", "-classpath", str(ZOOKEEPER_JAR), "org.apache.zookeeper.Version", "--short"]
    zookeeper = subprocess.check_output(command, text=True, stderr=subprocess.DEVNULL).strip()
    return f"ZooKeeper {zookeeper}, NATS {nats_version()}, {redis_server.versions('nats-py', *LIBRARIES)}"
