"""A server of each kind with authentication, and ``kvctl`` as its root user."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.recipes.ctl.inventory.commands import kvctl
from tests.support.etcd import GenuineEtcd, newest
from tests.support.processes import NodeProcess


class GuardedCluster:
    """A server whose users all have the password ``pw``."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint

    def run(self, words: str, *, user: str = "root", code: int = 0) -> tuple[str, str]:
        """Run ``kvctl``, and return its output and its errors."""
        return kvctl(self.endpoint, "--dial-timeout=60s", f"--user={user}:pw", *words.split(), code=code)

    def add_user(self, name: str) -> None:
        """Add a user with the role of the same name."""
        self.run(f"user add {name}:pw")
        self.run(f"user grant-role {name} {name}")


@pytest.fixture(scope="module", params=["etcd", "kvserver"])
def cluster(request: pytest.FixtureRequest) -> Iterator[GuardedCluster]:
    if request.param == "etcd":
        server = GenuineEtcd(release=newest(), args=["--unsafe-no-fsync", "--bcrypt-cost=4"])
    else:
        server = NodeProcess(args=["--bcrypt-cost=4"])
    with server:
        kvctl(server.endpoint, "user", "add", "root:pw")
        kvctl(server.endpoint, "auth", "enable")
        yield GuardedCluster(server.endpoint)
