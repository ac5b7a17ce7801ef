"""A grpcio server in this process, with a method of each kind."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest

IGNORE_POLLING_THREAD = pytest.mark.filterwarnings(
    "ignore:(?s)Exception in thread.*_poll_connectivity.*Channel closed:pytest.PytestUnhandledThreadExceptionWarning"
)
"""grpcio's thread behind ``subscribe()`` raises if it is starved of CPU while its channel is closed."""


class Server:
    """The service ``t.Stock``. It echoes requests and metadata. A request that names a status code fails with it.

    With ``code``, unary requests fail with the text of a failed connect, as from a forwarding server.

    Attributes:
        received: The unary requests.
        hanging: The calls to ``Hang`` and ``Watch`` that have not been cancelled.
    """

    def __init__(self, code: Any = None, credentials: Any = None) -> None:
        self.received: list[bytes] = []
        self.hanging: list[object] = []
        self._code = code
        methods = {name: grpc.unary_unary_rpc_method_handler(self._get) for name in ("Get", "Reserve", "Declared")}
        methods["Split"] = grpc.unary_stream_rpc_method_handler(lambda text, context: _echo(text.split(), context))
        methods["Join"] = grpc.stream_unary_rpc_method_handler(lambda parts, context: b"".join(_echo(parts, context)))
        methods["Chat"] = grpc.stream_stream_rpc_method_handler(_echo)
        methods["Hang"] = grpc.unary_unary_rpc_method_handler(self._hang)
        methods["Watch"] = grpc.unary_stream_rpc_method_handler(self._watch)
        self._server = grpc.server(ThreadPoolExecutor(8), [grpc.method_handlers_generic_handler("t.Stock", methods)])
        if credentials is None:
            port = self._server.add_insecure_port("127.0.0.1:0")
        else:
            port = self._server.add_secure_port("127.0.0.1:0", credentials)
        self.address = f"127.0.0.1:{port}"
        self._server.start()

    def stop(self) -> None:
        self._server.stop(None).wait()

    def _get(self, request: bytes, context: Any) -> bytes:
        self.received.append(request)
        if self._code is not None:
            context.abort(self._code, f"failed to connect to all addresses; last error: ipv4:{self.address}0: refused")
        return b"".join(_echo([request], context))

    def _hang(self, request: bytes, context: Any) -> bytes:
        ended = threading.Event()
        self.hanging.append(ended)
        if context.add_callback(ended.set):
            ended.wait()
        self.hanging.remove(ended)
        return b""

    def _watch(self, request: bytes, context: Any) -> Iterator[bytes]:
        marker = object()
        self.hanging.append(marker)
        if not context.add_callback(lambda: self.hanging.remove(marker)):
            self.hanging.remove(marker)
        yield b"first"
        yield self._hang(request, context)


def _echo(requests: Any, context: Any) -> Iterator[bytes]:
    metadata = [(key, value) for key, value in context.invocation_metadata() if key.startswith(("x-", "traceparent"))]
    context.send_initial_metadata(metadata)
    context.set_trailing_metadata(metadata[::-1])
    for request in requests:
        if request.decode() in grpc.StatusCode.__members__:
            context.abort(grpc.StatusCode[request.decode()], "as requested")
        yield request
