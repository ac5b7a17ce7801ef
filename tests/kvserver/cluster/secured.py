"""A cluster with the production checklist's setup: ``--join``, client certificates, authentication and roles."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Self

from recipes.sync import Client
from tests.kvserver.cluster.machines import Machines, exported, kvserver
from tests.support.waiting import SECONDS_MAX


class SecuredCluster(Machines):
    """Members that accept only clients with a certificate. Entering starts them and enables authentication.

    A client is described by its environment variables, which ``Service``, ``Client.from_env`` and ``kvctl`` read.

    Args:
        directory: For the members' data and logs, and the clients' certificates.
        size: The number of members.
        args: Further flags for all members.
    """

    def __init__(self, directory: Path, size: int = 3, *, args: Sequence[str] = ()) -> None:
        super().__init__(directory, size, args=args)

    @property
    def endpoints(self) -> str:
        """The client URLs of all members."""
        return ",".join(f"https://{member.endpoint}" for member in self)

    @property
    def root_env(self) -> dict[str, str]:
        """The variables of the administrator, whose certificate names the user ``root``."""
        return self["m1"].admin_env() | {"ETCDCTL_ENDPOINTS": self.endpoints}

    def root(self) -> Client:
        """Return a new client of the administrator."""
        return Client.from_env(self.root_env, timeout=SECONDS_MAX)

    def add_user(self, name: str) -> dict[str, str]:
        """Create a user with a certificate and an empty role of the same name. Return the user's variables."""
        with self.root() as root:
            root.auth.add_role(name)
            root.auth.add_user(name, None)
            root.auth.grant_role(name, name)
        printed = kvserver("cert", "client", name, "--data-dir", self["m1"].data_dir, "--out", self._directory / name)
        return exported(printed) | {"ETCDCTL_ENDPOINTS": self.endpoints}

    def add_service(self, name: str, target: str, *flags: str) -> dict[str, str]:
        """Create a user whose role has only what ``grant-service`` grants for ``target``. Return its variables."""
        variables = self.add_user(name)
        self.kvctl("role", "grant-service", name, target, *flags)
        return variables

    def kvctl(self, *words: str) -> str:
        """Run a command as the administrator, and return its output."""
        command = [sys.executable, "-m", "recipes.ctl", f"--command-timeout={SECONDS_MAX}s", *words]
        done = subprocess.run(command, env=os.environ | self.root_env, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def __enter__(self) -> Self:
        super().__enter__()
        try:
            with self.root() as root:
                root.auth.add_user("root", None)
                root.auth.grant_role("root", "root")
                root.auth.enable()
        except BaseException:
            self._stack.close()
            raise
        return self
