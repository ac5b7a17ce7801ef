"""Channels for grpcio that balance calls over a service's instances. Generated stubs take them like any channel.

Each instance gets a channel of its own. A status code cannot prove that a call was never sent, since a server may
return any. So an attempt first waits until its channel is connected, and only a failure to connect counts as unsent.
"""

from __future__ import annotations

import _thread
import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Generator, Iterable, Sequence
from functools import partialmethod
from typing import Any, Self, cast

from google.protobuf import descriptor_pool

from recipes._base.instance import Instance
from recipes.client.forking import keep, register_after_fork
from recipes.client.lease_clock import now
from recipes.discovery.call_failures import GRPC_FAILURES
from recipes.discovery.discovery import Discovery
from recipes.routing.extras import requires_extra
from recipes.routing.resolver import AnyClient, Listed, Resolver
from recipes.routing.upstream import Call, Upstream

with requires_extra("grpc"):
    import grpc

CONNECT_SECONDS_MAX = 5.0
"""How long an attempt waits for a connection. It also gets at most half of the time until the call's deadline."""

_READY, _FAILED = grpc.ChannelConnectivity.READY, grpc.ChannelConnectivity.TRANSIENT_FAILURE


class _NotConnectedError(grpc.aio.AioRpcError):  # type: ignore[misc]
    """``UNAVAILABLE`` before anything was sent. A ``grpc.RpcError`` with ``code()`` and ``details()``."""

    def __init__(self, details: str) -> None:
        super().__init__(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata(), details)


class _Pool:
    """What the blocking and the asyncio channel share."""

    _api: Any

    def __init__(
        self,
        client: AnyClient,
        service: Listed,
        *,
        idempotent: Iterable[str] = (),
        credentials: Any = None,
        options: Sequence[tuple[str, Any]] = (),
    ) -> None:
        if isinstance(idempotent, str):
            raise TypeError(f"idempotent={idempotent!r}: pass a list of method names")
        self._resolver = Resolver(client, [service], blocking=self._api is grpc)
        self._service = service if isinstance(service, str) else cast(Discovery, service).service
        self._idempotent = frozenset(idempotent)
        self._credentials = credentials
        defaults = {
            "grpc.default_authority": self._service,  # also the name in the instances' certificates
            "grpc.enable_http_proxy": 0,
            "grpc.initial_reconnect_backoff_ms": 200,
            "grpc.max_reconnect_backoff_ms": 1000,  # the default of 120 s would hide a restarted instance
        }
        self._options = list({**defaults, **dict(options)}.items())
        self._channels: dict[tuple[str, str], Any] = {}
        self._lock = _thread.RLock()  # native: an interrupt can leave gevent's held
        register_after_fork(self)

    def after_fork(self) -> None:
        """Leave the open connections to the parent."""
        keep(self._channels)
        self._channels, self._lock = {}, _thread.RLock()

    def _channel(self, upstream: Upstream, instance: Instance) -> tuple[Any, list[Any]]:
        """Return an instance's channel, and the unused channels of departed instances for the caller to close."""
        key, unused = (instance.id, instance.address), []
        with self._lock:
            if key not in self._channels:
                current = {(each.id, each.address) for each in upstream.view.instances}
                other_calls = Counter(upstream.view._outstanding) - Counter([instance.id])
                departed = [old for old in self._channels.keys() - current if old[0] not in other_calls]
                unused = [self._channels.pop(old) for old in departed]
                if self._credentials is None:
                    self._channels[key] = self._api.insecure_channel(instance.address, self._options)
                else:
                    self._channels[key] = self._api.secure_channel(instance.address, self._credentials, self._options)
            return self._channels[key], unused

    def _not_connected(self, instance: Instance) -> Exception:
        return _NotConnectedError(f"service {self._service!r}: cannot connect to {instance.address}")

    def _method(
        self, kind: str, method: str, request_serializer: Any = None, response_deserializer: Any = None, **_: Any
    ) -> Any:
        is_repeatable = kind == "unary_unary" and self._is_idempotent(method)

        def bind(channel: Any) -> Any:
            return getattr(channel, kind)(method, request_serializer, response_deserializer)

        return (_BlockingMethod if self._api is grpc else _AsyncMethod)(self, kind, bind, is_repeatable)

    unary_unary = partialmethod(_method, "unary_unary")
    unary_stream = partialmethod(_method, "unary_stream")
    stream_unary = partialmethod(_method, "stream_unary")
    stream_stream = partialmethod(_method, "stream_stream")

    def _is_idempotent(self, path: str) -> bool:
        service, _, name = path.lstrip("/").partition("/")
        if name in self._idempotent or path in self._idempotent:
            return True
        try:
            return bool(descriptor_pool.Default().FindMethodByName(f"{service}.{name}").GetOptions().idempotency_level)
        except KeyError:
            return False


class Channel(_Pool):
    """A blocking channel that balances and retries calls to a service: ``StockStub(Channel(kv, "warehouse"))``.

    Args:
        client: A blocking client.
        service: The service's name, or an open ``Discovery`` view.
        idempotent: Names of unary methods that are retried after ``UNAVAILABLE``, in addition to those with an
            ``idempotency_level`` in their ``.proto`` file.
        credentials: ``grpc.ChannelCredentials`` for TLS. Certificates must name the service.
        options: Options for each instance's channel.
    """

    _api = grpc

    def _connect(self, upstream: Upstream, instance: Instance, seconds: float) -> Any:
        channel, unused = self._channel(upstream, instance)
        for each in unused:
            each.close()
        # The public subscribe() polls on a thread per channel, and reports the state late.
        core, deadline = channel._channel, time.time() + seconds
        while (state := core.check_connectivity_state(True)) != _READY.value[0]:
            if state == _FAILED.value[0] or not core.watch_connectivity_state(state, deadline).success:
                raise self._not_connected(instance)
        return channel

    def close(self) -> None:
        """Close the connections and the view, which cancels running calls."""
        channels, self._channels = self._channels, {}
        for channel in channels.values():
            channel.close()
        self._resolver.close_blocking()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncChannel(_Pool):
    """Like :class:`Channel`, for ``grpc.aio``. It takes an async or a blocking client."""

    _api = grpc.aio

    async def _connect(self, upstream: Upstream, instance: Instance, seconds: float) -> Any:
        channel, unused = self._channel(upstream, instance)
        for each in unused:
            await each.close()
        try:
            async with asyncio.timeout(seconds):
                while (state := channel.get_state(try_to_connect=True)) is not _READY:
                    if state is _FAILED:
                        raise self._not_connected(instance)
                    await channel.wait_for_state_change(state)
        except TimeoutError:
            raise self._not_connected(instance) from None
        return channel

    async def close(self, grace: float | None = None) -> None:
        """Close the connections and the view. Running calls are cancelled after ``grace`` seconds."""
        channels, self._channels = self._channels, {}
        await asyncio.gather(*(channel.close(grace) for channel in channels.values()))
        await self._resolver.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class _Deadline:
    """A call's timeout, which all its attempts share."""

    def __init__(self, timeout: float | None) -> None:
        self._end = None if timeout is None else now() + timeout

    def remaining(self) -> float | None:
        return None if self._end is None else max(0.0, self._end - now())

    def for_connect(self) -> float:
        remaining = self.remaining()
        return CONNECT_SECONDS_MAX if remaining is None else min(CONNECT_SECONDS_MAX, remaining / 2)


class _Method:
    def __init__(self, pool: Any, kind: str, bind: Callable[[Any], Any], is_repeatable: bool) -> None:
        self._pool = pool
        self._kind = kind
        self._bind = bind
        self._is_repeatable = is_repeatable

    def _start(self, upstream: Upstream) -> Call:
        return Call(upstream, self._is_repeatable, lambda error: type(error) is _NotConnectedError, _NotConnectedError)


class _BlockingMethod(_Method):
    def __call__(self, *args: Any, **options: Any) -> Any:
        return self._invoke("__call__", self._kind.endswith("unary"), *args, **options)

    def with_call(self, *args: Any, **options: Any) -> Any:
        return self._invoke("with_call", True, *args, **options)

    def future(self, *args: Any, **options: Any) -> Any:
        return self._invoke("future", False, *args, **options)

    def _invoke(
        self, how: str, waits: bool, request: Any = None, timeout: float | None = None, *args: Any, **options: Any
    ) -> Any:
        request = options.pop("request_iterator", request)
        deadline = _Deadline(timeout)
        upstream = self._pool._resolver.resolve_blocking(self._pool._service.lower())
        call = self._start(upstream)
        while True:
            with call as instance:
                channel = self._pool._connect(upstream, instance, deadline.for_connect())
                try:
                    result = getattr(self._bind(channel), how)(request, deadline.remaining(), *args, **options)
                except grpc.RpcError as error:
                    call.is_repeatable &= error.code() is grpc.StatusCode.UNAVAILABLE
                    raise
                if not waits:
                    call.keep_open()
                    result.add_done_callback(lambda done: _end(call, done.code()))
                return result


class _AsyncMethod(_Method):
    def __call__(self, *request: Any, timeout: float | None = None, **options: Any) -> _AsyncCall:
        return _AsyncCall(self, _Deadline(timeout), request, options)


class _AsyncCall:
    """A ``grpc.aio`` call, which has to exist before an instance is chosen. It delegates to the last attempt."""

    def __init__(self, method: _AsyncMethod, deadline: _Deadline, request: Any, options: dict[str, Any]) -> None:
        self.time_remaining = deadline.remaining
        self._attempt: Any = None
        self._started: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._task = asyncio.create_task(self._run(method, deadline, request, options))
        self._task.add_done_callback(self._ended)

    async def _run(self, method: _AsyncMethod, deadline: _Deadline, request: Any, options: dict[str, Any]) -> Any:
        upstream = await method._pool._resolver.resolve(method._pool._service.lower())
        call = method._start(upstream)
        while True:
            with call as instance:
                channel = await method._pool._connect(upstream, instance, deadline.for_connect())
                self._attempt = method._bind(channel)(*request, timeout=deadline.remaining(), **options)
                if not call.is_repeatable and not self._started.done():
                    self._started.set_result(None)
                if method._kind.endswith("stream"):
                    return _end(call, await self._attempt.code())
                try:
                    return await self._attempt
                except grpc.RpcError as error:
                    call.is_repeatable &= error.code() is grpc.StatusCode.UNAVAILABLE
                    raise

    def _ended(self, task: asyncio.Task[Any]) -> None:
        if not task.cancelled():
            task.exception()  # as in grpc.aio, the caller need not retrieve it
        elif self._attempt is not None:
            self._attempt.cancel()
        if not self._started.done():
            self._started.set_result(None)

    async def _last_attempt(self) -> Any:
        try:
            await asyncio.shield(self._started)
        except asyncio.CancelledError:
            self.cancel()
            raise
        if self._attempt is None:
            self._task.result()  # raises why nothing was sent
        return self._attempt

    def __await__(self) -> Generator[Any, None, Any]:
        return self._task.__await__()

    async def __aiter__(self) -> AsyncIterator[Any]:
        try:
            async for response in await self._last_attempt():
                yield response
        finally:
            self.cancel()  # a stream that the caller abandons

    async def _delegate(self, name: str, *args: Any) -> Any:
        try:
            attempt = await self._last_attempt()
        except _NotConnectedError as error:
            if hasattr(error, name):  # the status and the metadata
                return getattr(error, name)()
            raise
        return await getattr(attempt, name)(*args)

    code = partialmethod(_delegate, "code")
    details = partialmethod(_delegate, "details")
    initial_metadata = partialmethod(_delegate, "initial_metadata")
    trailing_metadata = partialmethod(_delegate, "trailing_metadata")
    wait_for_connection = partialmethod(_delegate, "wait_for_connection")
    read = partialmethod(_delegate, "read")
    write = partialmethod(_delegate, "write")
    done_writing = partialmethod(_delegate, "done_writing")

    def cancel(self) -> bool:
        return self._task.cancel() if self._attempt is None or not self._started.done() else self._attempt.cancel()

    def cancelled(self) -> bool:
        return self._task.cancelled() or (self._attempt is not None and self._attempt.cancelled())

    def done(self) -> bool:
        return self._task.done() or (self._started.done() and self._attempt.done())

    def add_done_callback(self, callback: Callable[[Self], object]) -> None:
        self._task.add_done_callback(lambda _: callback(self))


def _end(call: Call, code: Any) -> None:
    call.failed = code.name in GRPC_FAILURES
    call.end()
