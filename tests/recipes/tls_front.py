"""A TLS endpoint for tests whose server has none."""

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path

from recipes.testing import FaultProxy
from tests.support.certificates import TestAuthority
from tests.support.processes import free_port


class Front:
    """A TLS endpoint in front of a node, which can stop listening or present another CA's certificate."""

    def __init__(self, proxy: FaultProxy, directory: Path) -> None:
        self.authority = TestAuthority(directory)
        self._directory = directory
        self._proxy = proxy
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._context.set_alpn_protocols(["h2"])
        self.port = free_port()
        self.endpoint = f"127.0.0.1:{self.port}"

    async def start(self) -> None:
        self._present(self.authority)
        self.server = await asyncio.start_server(self._proxy._accept, "127.0.0.1", self.port, ssl=self._context)

    def _present(self, authority: TestAuthority) -> None:
        pair = authority.server()
        self._context.load_cert_chain(pair.cert, pair.key)

    def fail(self, fault: str) -> None:
        if fault == "wrong port":
            self.server.close()
        else:
            self._present(TestAuthority(self._directory, "other"))
        self._proxy.cut()
