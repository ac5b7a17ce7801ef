"""The masks that make the outputs of two servers comparable."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.recipes.ctl.genuine import Server, Target


class UnstartedServer(Server):
    def __init__(self) -> None:
        self.client_port, self.peer_port = 12345, 12346
        Target.__init__(self, Path("/data"), "127.0.0.1:12345")


@pytest.mark.parametrize(
    ("text", "masked"),
    [
        ("127.0.0.1:12345 is healthy: took = 150.412345ms", "127.0.0.1:<CLIENT> is healthy: took = <DURATION>"),
        ("http://localhost:12346, 1.12346ms", "http://localhost:<PEER>, <DURATION>"),
        ("lock/694d12345a12346b", "lock/<ID>"),
        ('{"dbSize":12345,"hash":1234612345}', '{"dbSize":12345,"hash":1234612345}'),
    ],
)
def test_port_is_masked_only_in_an_address(text: str, masked: str) -> None:
    assert UnstartedServer().mask(text) == masked
