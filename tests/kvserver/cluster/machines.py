"""Real processes that are all started with one line: ``--join`` and a token."""

from __future__ import annotations

import http.client
import json
import os
import shlex
import shutil
import ssl
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, redirect_stderr, redirect_stdout
from io import StringIO
from pathlib import Path
from typing import Any, Self
from unittest.mock import patch

from kvserver.cli import main
from kvserver.cluster.bootstrap.join_tokens import JoinToken
from kvserver.config import Config
from recipes.sync import Client
from tests.support.clusters import OURS
from tests.support.processes import ServerProcess, free_port
from tests.support.waiting import SECONDS_MAX, until


def kvserver(*arguments: object, env: Mapping[str, str] | None = None, code: int = 0) -> str:
    """Run a command that has to end with this code; return its output, or its complaint if it fails."""
    output, complaints = StringIO(), StringIO()
    with patch.dict(os.environ, env or {}), redirect_stdout(output), redirect_stderr(complaints):
        assert main([*map(str, arguments)]) == code, complaints.getvalue()
    return (complaints if code else output).getvalue()


def exported(text: str) -> dict[str, str]:
    """Return the variables that some lines export."""
    return dict(shlex.split(line)[1].split("=", 1) for line in text.splitlines() if line.startswith("export "))


def context_of(env: Mapping[str, str]) -> ssl.SSLContext:
    """Return the TLS that etcdctl would speak with these variables."""
    context = ssl.create_default_context(cafile=env["ETCDCTL_CACERT"])
    context.load_cert_chain(env["ETCDCTL_CERT"], env["ETCDCTL_KEY"])
    return context


class JoiningProcess(ServerProcess):
    """One machine.

    Attributes:
        host: where the others reach it.
        prefix: what its command is run by, such as ``ip netns exec``.
        join: the addresses of ``--join``.
    """

    def __init__(self, directory: Path, name: str, args: Sequence[str] = (), host: str = "127.0.0.1") -> None:
        super().__init__(data_dir=directory / name, args=args)
        self.name = name
        self.host = host
        # `--port` uses two consecutive ports, one for clients and one for peers, so both must be free.
        while (following := free_port()) != self.port + 1:
            self.port = following
        self.prefix: Sequence[str] = ()
        self.program: Sequence[str] = OURS
        self.join: Sequence[str] = ()
        self.token_file = directory / "join.token"
        self.log_path = directory / f"{name}.log"
        self.home = self.data_dir / "member" / "cluster"

    @property
    def peer_address(self) -> str:
        return f"{self.host}:{self.port + 1}"

    @property
    def client_url(self) -> str:
        return f"{'https' if self.context else 'http'}://{self.host}:{self.port}"

    def command(self) -> list[str]:
        own = ("--name", self.name, "--port", str(self.port), "--data-dir", str(self.data_dir))
        common = ("--join", ",".join(self.join), "--token-file", str(self.token_file))
        return [*self.prefix, *self.program, *own, *common, *self.args]

    def config(self) -> Config:
        """Return the configuration of its line, for a server within this process."""
        return Config.load(self.command()[len(self.prefix) + len(self.program) :], {})

    def wipe(self) -> None:
        """Kill it, and lose its disk."""
        self.kill()
        shutil.rmtree(self.data_dir)

    def log(self) -> str:
        """Return all that it has logged."""
        return self.log_path.read_text()

    def wait_logged(self, text: str) -> None:
        """Wait until its log has a text."""
        until(lambda: text in self.log(), self.log_tail)

    def admin_env(self) -> dict[str, str]:
        """Return the variables of its ``admin.env``."""
        return exported((self.data_dir / "admin.env").read_text())

    def client(self) -> Client:
        """Return a client of this machine alone."""
        # Create a new TLS context if possible, because the gRPC client modifies it and makes it unusable for HTTP/1.
        tls = context_of(self.admin_env()) if (self.data_dir / "admin.env").exists() else self.context
        return Client(self.client_url, tls=tls, timeout=SECONDS_MAX)

    def members(self) -> list[dict[str, Any]]:
        """Return the members that it knows, as the JSON gateway lists them."""
        members: list[dict[str, Any]] = self.request("/v3/cluster/member/list", "{}")["members"]
        return members

    def request(self, path: str, body: str | None = None, context: ssl.SSLContext | None = None) -> Any:
        """Return the JSON of a page, or of a call if there is a body."""
        connection = http.client.HTTPConnection(self.host, self.port, timeout=SECONDS_MAX)
        if context or self.context:
            connection = http.client.HTTPSConnection(
                self.host, self.port, timeout=SECONDS_MAX, context=context or self.context
            )
        try:
            connection.request("GET" if body is None else "POST", path, body)
            return json.loads(connection.getresponse().read())
        finally:
            connection.close()

    def _healthy(self) -> bool:
        try:
            if (self.data_dir / "admin.env").exists():
                self.context = context_of(self.admin_env())
            return bool(self.request("/health")["health"] == "true")
        except (OSError, ValueError, http.client.HTTPException):
            return False

    def close(self) -> None:
        # pytest shows this output if the test fails.
        print(f"--- {self.name}\n{self.log_tail()}")
        super().close()


class Machines:
    """The machines ``m1``, ``m2``, ... of one ``--join``, as a context manager that ends them.

    Args:
        directory: for the token, the logs and the data.
        size: how many are listed.
        args: further flags for all.
        hosts: their addresses, if not loopback.
        start: whether entering starts them.
    """

    def __init__(
        self, directory: Path, size: int = 3, *, args: Sequence[str] = (), hosts: Sequence[str] = (), start: bool = True
    ) -> None:
        self._directory = directory
        self._args = args
        self._starts = start
        self._machines: dict[str, JoiningProcess] = {}
        self._stack = ExitStack()
        self.token_file = directory / "join.token"
        self.token_file.write_text(JoinToken(int(time.time())).text())
        self.join: list[str] = []
        for number, host in enumerate(hosts or ["127.0.0.1"] * size, 1):
            self.join.append(self.add(f"m{number}", host).peer_address)

    def add(self, name: str, host: str = "127.0.0.1") -> JoiningProcess:
        """Return one more machine with the same line; not started yet."""
        machine = self._machines[name] = JoiningProcess(self._directory, name, self._args, host)
        machine.join = self.join
        self._stack.callback(machine.close)
        return machine

    def __getitem__(self, name: str) -> JoiningProcess:
        return self._machines[name]

    def __iter__(self) -> Iterator[JoiningProcess]:
        return iter(self._machines.values())

    def start(self, *, wait: bool = True) -> Self:
        """Start all that do not run, and wait until all serve."""
        for machine in self:
            if not machine.is_running:
                machine.start(wait=False)
        for machine in self if wait else ():
            machine.wait_ready(SECONDS_MAX)
        return self

    def __enter__(self) -> Self:
        try:
            return self.start() if self._starts else self
        except BaseException:
            self._stack.close()
            raise

    def __exit__(self, *error: object) -> None:
        self._stack.close()
