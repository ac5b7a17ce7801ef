"""A PostgreSQL primary with a streaming standby, and the address that leads to one of them."""

from __future__ import annotations

import signal
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Self

from sqlalchemy import NullPool, create_engine, make_url, text

from recipes.testing.proxy import FaultProxy
from tests.campaigns.outbox.schema import PATIENCE_SECONDS
from tests.support.databases import PostgreSQL


class Member(PostgreSQL):
    """A server that follows its peer whenever it is a standby.

    Attributes:
        peer: The other server.
        starts_as_copy: Whether its data is initially a base backup of the peer.
    """

    peer: Member
    starts_as_copy = False

    def _initialize_command(self) -> list[str]:
        if not self.starts_as_copy:
            return super()._initialize_command()
        program = str(Path(str(self.program())).resolve().with_name("pg_basebackup"))
        return [program, "-D", "data", "-d", self._peer_address(), "--write-recovery-conf", "-c", "fast", "--no-sync"]

    def _serve_command(self) -> list[str]:
        settings = [f"primary_conninfo={self._peer_address()}", "wal_keep_size=1GB", "wal_retrieve_retry_interval=200"]
        return [*super()._serve_command(), *(f"--{setting}" for setting in settings)]

    def _peer_address(self) -> str:
        return f"host=127.0.0.1 port={self.peer.port} user=postgres"

    def wait_for(self, query: str) -> None:
        """Wait until a query returns true."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        with create_engine(self.url(), poolclass=NullPool, isolation_level="AUTOCOMMIT").connect() as connection:
            while not connection.scalar(text(query)):
                if time.monotonic() > deadline:
                    raise TimeoutError(query)
                time.sleep(0.1)

    def restart_as_standby(self) -> None:
        """Shut down cleanly, which sends every commit to a connected standby, and start again read-only."""
        assert self._process is not None
        self.wait_for("SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'")
        self._process.send_signal(signal.SIGINT)
        self._process.wait(PATIENCE_SECONDS)
        (self._folder / "data" / "standby.signal").touch()
        self.start()


class ReplicatedPostgreSQL:
    """Two servers in the place of one. Its operations apply to the current primary."""

    def __init__(self) -> None:
        self.primary, standby = Member(), Member()
        self.primary.peer = standby
        standby.peer = self.primary
        standby.starts_as_copy = True

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            stack.enter_context(self.primary)
            stack.enter_context(self.primary.peer)
            self._servers = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._servers.close()

    def create_database(self) -> str:
        return self.primary.create_database()

    def kill(self) -> None:
        self.primary.kill()

    def start(self) -> None:
        self.primary.start()

    def switch_over(self) -> None:
        """Exchange the roles of the servers, without losing a commit."""
        self.primary.restart_as_standby()
        self.primary = self.primary.peer
        self.primary.execute("SELECT pg_promote(wait => false)")
        self.primary.wait_for("SELECT NOT pg_is_in_recovery()")


class Address(FaultProxy):
    """Stands for a DNS name of the database: a change affects only the connections that are opened afterwards."""

    def __init__(self, server: PostgreSQL) -> None:
        super().__init__(f"127.0.0.1:{server.port}")

    def point_to(self, server: PostgreSQL) -> None:
        self._target = ("127.0.0.1", server.port)

    def in_url(self, url: str) -> str:
        """Return the URL of the same database at this address."""
        return make_url(url).set(port=int(self.endpoint.rpartition(":")[2])).render_as_string()
