"""What ``lock`` and ``elect`` share: a session, and a contender that waits for its turn and then holds.

The keys are those of Go's concurrency package: ``<name>/<lease id in hex>``; whose key has the lowest create revision
owns. So etcdctl, Go programs, kvctl and the recipes exclude each other.
"""

from __future__ import annotations

import asyncio
import random
import signal
import threading
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from kvserver.errors import PermissionDeniedError
from kvserver.proto import rpc_pb2
from recipes._parts.contender import Contender
from recipes._parts.turn_rules import Exclusive
from recipes.client.client import Client
from recipes.client.core import Core
from recipes.client.endpoints import Endpoint
from recipes.client.settings import ChannelConfig, SocketFile
from recipes.client.tls import Tls
from recipes.ctl.core.exits import EXIT_ERROR, CommandError
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.transport import CANCELLED_TEXT, CallError
from recipes.errors import ClientError, SessionLostError
from recipes.session import TTL_SECONDS_MIN, Session

LOST_TEXT = "session expired"


@dataclass(frozen=True, slots=True)
class Claim:
    """A name that is held.

    Attributes:
        session: What keeps the key.
        contender: The key.
        answer: The key as it was read when its turn had come.
        revision: The store's revision at which it was seen to own.
        over: Set by SIGINT, SIGTERM or the loss of the session.
    """

    session: Session
    contender: Contender
    answer: rpc_pb2.RangeResponse
    revision: int
    over: asyncio.Event

    async def show_and_hold(self, invocation: Invocation, lost_text: str = LOST_TEXT) -> None:
        """Print the key, and hold it until a signal.

        Raises:
            CommandError: the session was lost.
        """
        invocation.printer().get(self.answer)
        invocation.stdout.flush()
        await self.over.wait()
        if self.session.lost.is_set():
            raise CommandError(EXIT_ERROR, lost_text)


def holding(invocation: Invocation, value: bytes, ttl: int, body: Callable[[Claim], Awaitable[None]]) -> None:
    """Wait for the name that is the first argument, run ``body``, and revoke the lease.

    Raises:
        CommandError: the servers refused, the session was lost, or a signal ended the waiting.
    """

    async def run(config: ChannelConfig) -> None:
        over = asyncio.Event()
        async with Client(_core=Core(config, random.Random())) as client:
            session = Session(client, ttl=max(ttl, TTL_SECONDS_MIN), tied_to_loop=True)
            session.lost.add_callback(over.set)
            claiming = asyncio.create_task(_claim(session, invocation.args[0], value, over))

            def interrupt() -> None:
                claiming.cancel()
                over.set()

            if threading.current_thread() is threading.main_thread():
                for number in (signal.SIGINT, signal.SIGTERM):
                    asyncio.get_running_loop().add_signal_handler(number, interrupt)
            try:
                await body(await claiming)
            finally:
                await session.close()

    try:
        invocation.client().reach(invocation.timeout)
        asyncio.run(run(_config(invocation)))
    except asyncio.CancelledError:
        raise CommandError(EXIT_ERROR, CANCELLED_TEXT) from None
    except SessionLostError:
        raise CommandError(EXIT_ERROR, LOST_TEXT) from None
    except ClientError as error:
        before, denied, hint = error.message.partition(PermissionDeniedError.message)
        invocation.client().missing_right = hint.removeprefix(": ")
        raise CommandError(EXIT_ERROR, str(CallError(error.code, denied or before))) from None
    except (CallError, ValueError) as error:
        raise CommandError(EXIT_ERROR, str(error)) from None


async def _claim(session: Session, name: bytes, value: bytes, over: asyncio.Event) -> Claim:
    await session.open()
    # etcdctl takes the empty name too, which the recipes refuse.
    contender = Contender(session.client, name or b"/", session, value, Exclusive(name + b"/"))
    contender.key = b"%b/%x" % (name, session.lease_id)  # scripts take the lease from it
    if not (at_once := await contender.enter()):
        await contender.wait_until_first()
    answer = await session.client.rpc.kv.range(rpc_pb2.RangeRequest(key=contender.key), timeout=session.ttl)
    session.check()
    if not answer.kvs:
        raise CommandError(EXIT_ERROR, "lock lost on init")
    return Claim(session, contender, answer, contender.token if at_once else answer.header.revision, over)


def _config(invocation: Invocation) -> ChannelConfig:
    """Return the settings of the command's blocking client, with its token, for the client of the recipes."""
    client = invocation.client()
    endpoints = tuple(
        SocketFile("localhost", 0, target.secure, target.address)
        if isinstance(target.address, str)
        else Endpoint(*target.address, target.secure)
        for target in client.targets
        if target.address is not None
    )
    return ChannelConfig(
        endpoints,
        invocation.timeout,
        invocation.flags.seconds("dial-timeout"),
        tls=client.tls or (Tls().context() if any(endpoint.tls for endpoint in endpoints) else None),
        user=None if client.credentials is None else client.credentials.user,
        password="" if client.credentials is None else client.credentials.password,
        keepalive=client.keepalive,
        token=client.token or None,
    )
