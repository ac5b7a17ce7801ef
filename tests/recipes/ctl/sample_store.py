"""A server with a few keys, on which a test runs ``kvctl``."""

from __future__ import annotations

import io
import shlex
from collections.abc import Iterator
from typing import NamedTuple

import pytest

from recipes.ctl.cli import main
from recipes.sync import Client
from recipes.testing import EmbeddedNode

KEYS = ["cache/a", "staging/a", "staging/b", "topics/a"]


class Result(NamedTuple):
    code: int
    output: str


class Store:
    """A server with a few keys."""

    def __init__(self, endpoint: str, client: Client) -> None:
        self.endpoint = endpoint
        self.client = client

    def kvctl(self, command: str, stdin: str = "", **variables: str) -> Result:
        output = io.BytesIO()
        environ = {"KVCTL_ENDPOINTS": self.endpoint, "KVCTL_COMMAND_TIMEOUT": "60s", **variables}
        code = main(shlex.split(command), io.BytesIO(stdin.encode()), output, output, environ)
        return Result(code, output.getvalue().decode())

    def in_staging(self, command: str, stdin: str = "", **variables: str) -> Result:
        return self.kvctl(command, stdin, KVCTL_NAMESPACE="staging/", **variables)

    def keys(self) -> list[str]:
        return self.kvctl("get '' --prefix --keys-only").output.split()


@pytest.fixture(scope="module")
def server() -> Iterator[Store]:
    with EmbeddedNode() as node, Client(node.endpoint, timeout=60) as client:
        yield Store(node.endpoint, client)


@pytest.fixture
def store(server: Store) -> Store:
    assert server.kvctl("del '' --from-key").code == 0
    for key in KEYS:
        server.client.put(key, "1")
    return server
