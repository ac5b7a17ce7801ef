"""Real SQL databases for tests: PostgreSQL and MariaDB in temporary directories, on free loopback ports.

Each is a context manager with ``url()``, ``kill()``, and ``start()`` again on the same data. They need Debian's
``postgresql`` and ``mariadb-server-core``, or other builds of the same programs on the PATH.
"""

from __future__ import annotations

import itertools
import os
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path
from typing import ClassVar, Self

import pytest
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.exc import DBAPIError

from tests.support.processes import ProcessFailedError, free_port

START_SECONDS_MAX = 120.0

_numbers = itertools.count(1)


def async_url(url: str) -> str:
    """Return the URL of the same database for an async driver."""
    drivers = {"postgresql": "postgresql+asyncpg", "mariadb": "mariadb+asyncmy", "sqlite": "sqlite+aiosqlite"}
    scheme, _, rest = url.partition(":")
    return f"{drivers[scheme.partition('+')[0]]}:{rest}"


class DatabaseServer:
    """A database server in a process of its own.

    Args:
        durable: Whether a commit waits for the disk. Without that, its data still survives :meth:`kill`.
    """

    PACKAGE: ClassVar[str]
    STOP_SIGNAL: ClassVar[int]

    def __init__(self, *, durable: bool = False) -> None:
        self.port = free_port()
        self._durable = durable
        # Neither database server runs as root, so they are started as the system user "nobody".
        self._user = "nobody" if os.geteuid() == 0 else None
        self._process: subprocess.Popen[bytes] | None = None

    @classmethod
    def program(cls) -> str | None:
        """Return the server's program, or None if it is not installed."""
        raise NotImplementedError

    def url(self, database: str = "") -> str:
        """Return SQLAlchemy's URL for a blocking driver. Defaults to a database that always exists."""
        raise NotImplementedError

    def _initialize_command(self) -> list[str]:
        raise NotImplementedError

    def _serve_command(self) -> list[str]:
        raise NotImplementedError

    @property
    def pid(self) -> int:
        """The id of the server's main process."""
        assert self._process is not None, "not running"
        return self._process.pid

    def create_database(self) -> str:
        """Create an empty database, and return its URL."""
        name = f"test_{next(_numbers)}"
        self.execute(f"CREATE DATABASE {name}")
        return self.url(name)

    def execute(self, statement: str) -> None:
        """Run a statement as the administrator."""
        with create_engine(self.url(), poolclass=NullPool, isolation_level="AUTOCOMMIT").connect() as connection:
            connection.execute(text(statement))

    def start(self) -> None:
        """Start the server, and wait until it accepts queries."""
        log_path = self._folder / "log"
        with log_path.open("ab") as log:
            self._process = subprocess.Popen(
                self._serve_command(), cwd=self._folder, user=self._user, stdout=log, stderr=log
            )
        deadline = time.monotonic() + START_SECONDS_MAX
        while True:
            try:
                return self.execute("SELECT 1")
            except DBAPIError as error:
                if self._process.poll() is not None or time.monotonic() > deadline:
                    raise ProcessFailedError(log_path.read_text(errors="replace")[-4000:]) from error
            time.sleep(0.05)

    def kill(self) -> None:
        """End the server without a checkpoint, so that its next start is a crash recovery."""
        if self._process is not None and self._process.poll() is None:
            self._process.send_signal(self.STOP_SIGNAL)
            self._process.wait()

    def _initialize(self) -> None:
        command = self._initialize_command()
        result = subprocess.run(command, cwd=self._folder, user=self._user, capture_output=True, text=True, check=False)
        if result.returncode:
            raise ProcessFailedError(f"{command[0]} failed:\n{result.stderr}{result.stdout}")

    def __enter__(self) -> Self:
        if self.program() is None:
            pytest.skip(f"needs {type(self).__name__}: on Debian, install {self.PACKAGE}")
        self._folder = Path(tempfile.mkdtemp(prefix="database-"))
        try:
            if self._user:
                shutil.chown(self._folder, self._user)
            self._initialize()
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        shutil.rmtree(self._folder, ignore_errors=True)


class PostgreSQL(DatabaseServer):
    """PostgreSQL, with the user ``postgres`` and no password."""

    PACKAGE = "postgresql"
    # Unlike SIGKILL, SIGQUIT also ends PostgreSQL's child processes.
    STOP_SIGNAL = getattr(signal, "SIGQUIT", signal.SIGTERM)

    @classmethod
    def program(cls) -> str | None:
        debian = max(Path("/usr/lib/postgresql").glob("*/bin/postgres"), default=None)
        return shutil.which("postgres") or (None if debian is None else str(debian))

    def url(self, database: str = "") -> str:
        return f"postgresql+psycopg://postgres@127.0.0.1:{self.port}/{database or 'postgres'}"

    def _initialize_command(self) -> list[str]:
        initdb = str(Path(str(self.program())).resolve().with_name("initdb"))
        return [initdb, "-D", "data", "-U", "postgres", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync"]

    def _serve_command(self) -> list[str]:
        listen = ["-h", "127.0.0.1", "-p", str(self.port), "-k", ""]
        return [str(self.program()), "-D", "data", *listen, *([] if self._durable else ["-F"])]


class MariaDB(DatabaseServer):
    """MariaDB, with the user ``root`` and no password."""

    PACKAGE = "mariadb-server-core"
    STOP_SIGNAL = getattr(signal, "SIGKILL", signal.SIGTERM)

    @classmethod
    def program(cls) -> str | None:
        return shutil.which("mariadbd", path=os.pathsep.join((os.environ["PATH"], "/usr/sbin")))

    def url(self, database: str = "") -> str:
        return f"mariadb+pymysql://root@127.0.0.1:{self.port}/{database or 'mysql'}"

    def _options(self) -> list[str]:
        # A starting server deletes all temporary tables in its tmpdir, including those that another server is using.
        return [
            "--no-defaults",
            f"--datadir={self._folder}/data",
            f"--tmpdir={self._folder}",
            "--innodb-log-file-size=16M",
        ]

    def _initialize_command(self) -> list[str]:
        return ["mariadb-install-db", *self._options(), "--auth-root-authentication-method=normal", "--skip-test-db"]

    def _serve_command(self) -> list[str]:
        return [
            str(self.program()),
            *self._options(),
            "--bind-address=127.0.0.1",
            f"--port={self.port}",
            f"--socket={self._folder}/socket",
            "--character-set-server=utf8mb4",
            f"--innodb-flush-log-at-trx-commit={1 if self._durable else 2}",
        ]
