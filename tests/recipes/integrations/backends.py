"""An HTTP server whose failures a test scripts, and one blocking interface over all the HTTP clients."""

from __future__ import annotations

import asyncio
import socket
import ssl
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib import import_module
from typing import Any

import aiohttp
import requests
from tornado.httpclient import HTTPClientError
from tornado.ioloop import IOLoop

from recipes.integrations.aiohttp import Middleware
from recipes.integrations.requests import Adapter
from recipes.integrations.tornado import ServiceHTTPClient

LIBRARIES = ["httpx", "httpx-async", "httpx2", "httpx2-async", "requests", "aiohttp", "tornado"]


class Backend(ThreadingHTTPServer):
    """Responds with its address.

    ``behavior`` is ``ok``, ``close``, ``drop``, ``drop-once``, ``truncate``, ``garbage``, ``hang`` or a status. With
    ``stall``, the last byte of the body never comes.
    """

    def __init__(self, behavior: str = "ok", tls: ssl.SSLContext | None = None) -> None:
        super().__init__(("127.0.0.1", 0), _Handler, bind_and_activate=False)
        self.socket.bind(self.server_address)
        self.socket.listen()
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.address = f"127.0.0.1:{self.socket.getsockname()[1]}"
        self.behavior = behavior
        self.received: list[tuple[str, str, str, bytes]] = []
        self.peers: list[int] = []
        self.headers: list[Message] = []
        self.stopped = threading.Event()
        self.proxy_credentials: list[str | None] = []
        self.location = "/target"
        threading.Thread(target=self.serve_forever, args=(0.002,), daemon=True).start()

    def handle_error(self, request: object, client_address: object) -> None:
        """Clients reset connections that they close early."""

    def stop(self) -> None:
        self.stopped.set()
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Backend

    def handle_expect_100(self) -> bool:
        if self.server.behavior != "drop":
            return super().handle_expect_100()
        self.close_connection = True
        return False

    def respond(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.received.append((self.command, self.headers["Host"], self.path, body))
        self.server.proxy_credentials.append(self.headers["Proxy-Authorization"])
        self.server.headers.append(self.headers)
        self.server.peers.append(self.client_address[1])
        behavior, text = self.server.behavior, self.server.address.encode()
        if behavior == "drop-once":
            self.server.behavior = "ok"
        if behavior == "hang":
            self.server.stopped.wait()
        elif behavior == "garbage":
            self.wfile.write(b"not HTTP\r\n\r\n")
        elif not behavior.startswith("drop"):
            self.send_response(307 if self.path.endswith("/moved") else int(behavior) if behavior.isdigit() else 200)
            self.send_header("Location", self.server.location)
            if behavior == "close":
                self.send_header("Connection", "close")
            if self.path.startswith("/not-gzip"):
                self.send_header("Content-Encoding", "gzip")
            if self.path == "/endless":
                self.send_header("Transfer-Encoding", "chunked")
                text = b"1\r\nx\r\n"
            else:
                self.send_header("Content-Length", str(len(text) + (behavior in ("truncate", "stall"))))
            self.end_headers()
            self.wfile.write(text)
        if behavior.startswith(("drop", "truncate", "garbage")):
            self.close_connection = True
            self.connection.shutdown(socket.SHUT_RDWR)

    do_GET = do_PUT = do_POST = respond  # noqa: N815

    def log_message(self, *_: object, **__: object) -> None:
        pass


@dataclass
class Caller:
    """One interface to a client.

    ``send`` takes the library's own options too, and returns status, text and final URL. ``stream`` opens a response
    and returns how to close it. ``download`` streams a response to its end.
    """

    send: Callable[..., tuple[int, str, str]]
    stream: Callable[[str], Callable[[], object]]
    download: Callable[[str], object]
    connect_error: type[Exception]
    error: type[Exception] | tuple[type[Exception], ...]


async def _async_parts(parts: Iterator[bytes]) -> AsyncIterator[bytes]:
    for part in parts:
        yield part


def _headers(body: object) -> dict[str, str]:
    return {"Content-Length": "4"} if isinstance(body, Iterator) else {}


class _Sized:
    """A one-shot body whose length requests knows."""

    def __init__(self, parts: Iterator[bytes]) -> None:
        self._parts, self.len = parts, 4

    def __iter__(self) -> Iterator[bytes]:
        return self._parts


@contextmanager
def calling(
    library: str, client: Any, services: Any = (), ca: str | None = None, connections: int = 100
) -> Iterator[Caller]:
    """Yield a caller that uses a library. A body is bytes, or an iterator over four bytes."""
    # The context is created without the system's CAs, because loading them is slow.
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if ca is not None:
        tls.load_verify_locations(ca)
    with asyncio.Runner() as runner:
        if library == "requests":
            yield from _requests(Adapter(client, services=services), ca)
        elif library == "aiohttp":
            yield from _aiohttp(runner, Middleware(client, services=services), tls, connections)
        elif library == "tornado":
            options = {"max_clients": connections, "defaults": {"ssl_options": tls}}
            yield from _tornado(runner, ServiceHTTPClient(client, services=services, **options))
        else:
            yield from _httpx(runner, library, client, connections, services=services, verify=tls)


def _requests(adapter: Adapter, ca: str | None) -> Iterator[Caller]:
    def send(method: str, url: str, body: Any = None, headers: Any = None, **options: Any) -> tuple[int, str, str]:
        data = _Sized(body) if _headers(body) else body
        response = session.request(method, url, data=data, headers=headers, verify=ca or True, **options)
        return response.status_code, response.text, response.url

    def stream(url: str) -> Callable[[], object]:
        return session.get(url, stream=True, timeout=60).close

    def download(url: str) -> None:
        with session.get(url, stream=True) as response:
            list(response.iter_content(100))

    with requests.Session() as session:
        session.mount("http://", adapter)
        session.mount("https://", adapter)
        yield Caller(send, stream, download, requests.ConnectionError, OSError)


def _aiohttp(runner: asyncio.Runner, middleware: Middleware, tls: ssl.SSLContext, connections: int) -> Iterator[Caller]:
    async def create() -> aiohttp.ClientSession:
        connector = aiohttp.TCPConnector(ssl=tls, limit=connections, resolver=aiohttp.ThreadedResolver())
        return aiohttp.ClientSession(middlewares=[middleware], connector=connector, trust_env=True)

    async def send(
        method: str, url: str, body: Any = None, headers: Any = None, **options: Any
    ) -> tuple[int, str, str]:
        data = _async_parts(body) if _headers(body) else body
        options["middlewares"] = [*options.pop("outer", ()), middleware, *options.pop("inner", ())]
        async with session.request(method, url, data=data, headers=headers or _headers(body), **options) as response:
            return response.status, (await response.content.read()).decode(), str(response.url)

    async def stream(url: str) -> Callable[[], object]:
        return (await session.get(url)).close

    async def download(url: str) -> None:
        async with session.get(url) as response:
            await response.content.read()

    session = runner.run(create())
    try:
        yield Caller(
            lambda *args, **options: runner.run(send(*args, **options)),
            lambda url: runner.run(stream(url)),
            lambda url: runner.run(download(url)),
            aiohttp.ClientConnectorError,
            aiohttp.ClientError,
        )
    finally:
        runner.run(session.close())
        runner.run(middleware.close())


def _tornado(runner: asyncio.Runner, http: ServiceHTTPClient) -> Iterator[Caller]:
    async def send(
        method: str, url: str, body: Any = None, headers: Any = None, **options: Any
    ) -> tuple[int, str, str]:
        async def produce(write: Any) -> None:
            for part in body:
                await write(part)

        if _headers(body):
            options["body_producer"] = produce
        elif method != "GET":
            options["body"] = body or b""
        response = await http.fetch(url, False, method=method, headers=headers or _headers(body), **options)
        return response.code, response.body.decode(), response.effective_url

    async def stream(url: str) -> Callable[[], object]:
        has_begun = asyncio.Event()
        fetching = http.fetch(url, headers={"Connection": "keep-alive"}, streaming_callback=lambda _: has_begun.set())
        await has_begun.wait()
        return lambda: runner.run(cancel(fetching))

    async def cancel(fetching: asyncio.Future[Any]) -> None:
        fetching.cancel()
        await asyncio.wait({fetching})

    async def download(url: str) -> None:
        await http.fetch(url, streaming_callback=len)

    async def close() -> None:
        await http.close()
        # Tornado 6.5 goes on connecting after its request has timed out, until the operating system gives up.
        for _, handle_events in list(IOLoop.current().handlers.values()):
            if (stream := handle_events.__self__)._connecting:
                stream.close()

    try:
        yield Caller(
            lambda *args, **options: runner.run(send(*args, **options)),
            lambda url: runner.run(stream(url)),
            lambda url: runner.run(download(url)),
            OSError,
            (HTTPClientError, OSError),
        )
    finally:
        runner.run(close())


def _httpx(runner: asyncio.Runner, library: str, client: Any, connections: int, **connection: Any) -> Iterator[Caller]:
    name, _, is_async = library.partition("-")
    httpx, integration = import_module(name), import_module(f"recipes.integrations.{name}")
    connection["limits"] = httpx.Limits(max_connections=connections)
    transport = (integration.AsyncTransport if is_async else integration.Transport)(client, **connection)
    http = (httpx.AsyncClient if is_async else httpx.Client)(transport=transport, follow_redirects=True, timeout=60)
    wait: Callable[[Any], Any] = runner.run if is_async else lambda result: result

    def send(method: str, url: str, body: Any = None, headers: Any = None, **options: Any) -> tuple[int, str, str]:
        content = _async_parts(body) if is_async and _headers(body) else body
        response = wait(http.request(method, url, content=content, headers=headers or _headers(body), **options))
        return response.status_code, response.text, str(response.url)

    def stream(url: str) -> Callable[[], object]:
        response = wait(http.send(http.build_request("GET", url), stream=True))
        return lambda: wait(response.aclose() if is_async else response.close())

    def download(url: str) -> None:
        response = wait(http.send(http.build_request("GET", url), stream=True))
        try:
            wait(response.aread() if is_async else response.read())
        finally:
            wait(response.aclose() if is_async else response.close())

    try:
        yield Caller(send, stream, download, httpx.ConnectError, httpx.TransportError)
    finally:
        wait(http.aclose() if is_async else http.close())
