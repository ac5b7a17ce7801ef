"""Shared implementation of ``lock`` and ``elect``: open a session, acquire a name and hold it.

The key layout is that of Go's concurrency package: ``<name>/<lease id in hex>``, where the key with the lowest create
revision is the owner. So etcdctl, Go programs, kvctl and the recipes exclude each other.
"""

from __future__ import annotations

import asyncio
import os
import signal
from contextlib import suppress
from dataclasses import replace

from kvserver.errors import PermissionDeniedError
from kvserver.proto import rpc_pb2
from recipes._runtime.arguments import author
from recipes._runtime.lifecycle import first_of
from recipes.client.client import Client, client_for
from recipes.client.session import TTL_SECONDS_MIN, Session
from recipes.client.transport.settings import ChannelConfig
from recipes.ctl.core.exit_codes import EXIT_ERROR, EXIT_NOT_FREE, CommandError
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.transport import CANCELLED_TEXT, CallError
from recipes.ctl.process.child import ProgramStartError
from recipes.ctl.process.supervisor import TOKEN_VARIABLE, ProgramSupervisor, StoppedBySignalError
from recipes.ctl.process.system import WatchdogLink
from recipes.errors import ClientError, SessionLostError
from recipes.locks.contender import Contender
from recipes.locks.fencing import Held
from recipes.locks.leased_range import oldest_leased
from recipes.locks.wait_rules import Candidate, Exclusive

LOST_TEXT = "session expired"

EXIT_PROGRAM_SIGNALLED = 255
"""Matches etcdctl."""


class Acquisition:
    """Acquires the lock or election named by the first argument, then holds it or runs a program.

    Args:
        invocation: The command.
        value: The key's value. None stores the process's identity without printing it, as etcdctl prints no value.
        program: The program to run. If empty, the key is printed and held until interrupted.
        link: The watchdog that stops the program in time. If None, the program runs unsupervised, as in etcdctl.
    """

    def __init__(self, invocation: Invocation, value: bytes | None, program: list[str], link: WatchdogLink | None):
        self._invocation = invocation
        self._value = value
        self._program = program
        self._link = link
        self._what = "lock" if invocation.command.name == "lock" else "leadership"

    def take(self) -> None:
        """Acquire the name, hold it or run the program, and revoke the lease.

        Raises:
            CommandError: A request was rejected, the name was taken or lost, the program failed, or a signal
                interrupted the wait.
        """
        invocation = self._invocation
        try:
            invocation.client().reach(invocation.timeout)
            # Reuse the token of kvctl's blocking client, which has already authenticated.
            config = replace(invocation.settings().channel_config(), token=invocation.client().token or None)
            with invocation.background_log():
                asyncio.run(self._take(config))
        except StoppedBySignalError:
            raise CommandError(EXIT_ERROR, CANCELLED_TEXT) from None
        except SessionLostError:
            raise CommandError(EXIT_ERROR, LOST_TEXT) from None
        except ClientError as error:
            before, denied, hint = error.message.partition(PermissionDeniedError.message)
            invocation.client().missing_permission = hint.removeprefix(": ")
            raise CommandError(EXIT_ERROR, str(CallError(error.code, denied or before))) from None
        except (CallError, ValueError) as error:
            raise CommandError(EXIT_ERROR, str(error)) from None

    async def _take(self, config: ChannelConfig) -> None:
        async with (
            ProgramSupervisor(self._invocation, link=self._link) as programs,
            client_for(config) as client,
        ):
            session = Session(client, ttl=max(self._invocation.flags.number("ttl"), TTL_SECONDS_MIN), tied_to_loop=True)
            try:
                held, found, revision = await programs.unless_stopped(self._acquire(session))
                if self._program:
                    environ = {"ETCD_LOCK_KEY": os.fsdecode(found.kvs[0].key), "ETCD_LOCK_REV": str(revision)}
                    await self._run(programs, held, environ)
                else:
                    await self._hold(programs, held, found)
            finally:
                await session.close()

    async def _acquire(self, session: Session) -> tuple[Held, rpc_pb2.RangeResponse, int]:
        """Return the held lock, its key as read on acquisition, and the revision at which ownership was observed."""
        flags = self._invocation.flags
        name = self._invocation.args[0]
        deadline = asyncio.get_running_loop().time() + flags.seconds("timeout") if "timeout" in flags.given else None
        await session.open()
        value = f"{author()}:{os.getpid()}" if self._value is None else self._value
        rule = Exclusive(name + b"/") if self._what == "lock" else Candidate(name + b"/")
        # etcdctl accepts the empty name, which the recipes reject.
        contender = Contender(session.client, name or b"/", session, value, rule)
        # Name the key as etcdctl does, because scripts parse the lease ID from it.
        contender.key = b"%b/%x" % (name, session.lease_id)
        if flags.on("try"):
            if not (was_free := await contender.enter_if_free()):
                raise await self._not_free(session.client, rule)
        else:

            async def limit_wait() -> None:
                # Set the deadline only when the wait begins, so that a free lock is acquired even if the deadline has
                # passed.
                limit.reschedule(deadline)

            try:
                async with asyncio.timeout(None) as limit:
                    was_free = await contender.acquire(before_waiting=limit_wait)
            except TimeoutError:
                # If the deadline has not expired, the TimeoutError comes from a request and not from the wait for the
                # lock, so pass it on.
                if not limit.expired():
                    raise
                await session.close()
                raise await self._not_free(session.client, rule) from None
        found = await session.client.rpc.kv.range(rpc_pb2.RangeRequest(key=contender.key), timeout=session.ttl)
        session.check()
        if not found.kvs:
            raise CommandError(EXIT_ERROR, "lock lost on init")
        return Held(contender, session, what=self._what), found, contender.token if was_free else found.header.revision

    async def _not_free(self, client: Client, rule: Exclusive) -> CommandError:
        """Return the error that names the holder."""
        first = await oldest_leased(client, rule.prefixes[0], where=rule.is_contender)
        holder = "another client" if first is None else first.value.decode(errors="replace") or first.key
        return CommandError(EXIT_NOT_FREE, f"{self._invocation.words[0]} is held by {holder}")

    async def _hold(self, programs: ProgramSupervisor, held: Held, found: rpc_pb2.RangeResponse) -> None:
        invocation = self._invocation
        session = held.session
        if self._value is None:
            found.kvs[0].value = b""
        invocation.printer().get(found)
        invocation.stdout.flush()
        lost = session.lost if invocation.flags.on("keep-running") else held.lost
        await first_of(programs.stopping.wait(), lost.wait())
        if not lost.is_set():
            return
        if not session.lost.is_set():
            # Query the lease to find out why the key is gone. If the lease is still alive, only the key was lost, so
            # report that. If the query fails, for example because the lease has expired, fall through to the error for
            # a lost lease.
            with suppress(ClientError):
                await session.client.lease_ttl(session)
                raise CommandError(EXIT_ERROR, str(held.lost_error()))
        raise CommandError(EXIT_ERROR, LOST_TEXT if self._what == "lock" else f"elect: {LOST_TEXT}")

    async def _run(self, programs: ProgramSupervisor, held: Held, environ: dict[str, str]) -> None:
        """Run the program, and report its result with etcdctl's messages and exit codes."""
        name = self._program[0]
        try:
            if self._link is None:
                programs.stop_relaying()
                status, lost = await self._run_unwatched(held, environ)
            else:
                kill_after = self._invocation.flags.seconds("kill-after")
                status, lost, *_ = await programs.run(
                    self._program, environ=environ, held=held, kill_after=kill_after, leaves_children=True
                )
        except ProgramStartError as error:
            missing = f'exec: "{name}": executable file not found in $PATH'
            raise CommandError(EXIT_ERROR, f"fork/exec {name}: {error.reason}" if "/" in name else missing) from None
        if lost:
            raise CommandError(EXIT_ERROR, f"the {self._what} was lost, so {name} was stopped")
        if status < 0:
            raise CommandError(EXIT_PROGRAM_SIGNALLED, f"signal: {(signal.strsignal(-status) or str(-status)).lower()}")
        if status:
            raise CommandError(status, f"exit status {status}")

    async def _run_unwatched(self, held: Held, environ: dict[str, str]) -> tuple[int, bool]:
        """Return the program's exit status, and whether it was sent SIGTERM because the lock was lost."""
        invocation = self._invocation
        name = self._program[0]
        try:
            running = invocation.start_program(self._program, {**environ, TOKEN_VARIABLE: str(held.fencing_token)})
        except OSError as error:
            raise ProgramStartError(name, error.errno or 0) from None

        async def follow() -> None:
            await held.lost.wait()
            if invocation.flags.on("keep-running"):
                invocation.eprint(f"the {self._what} was lost; {name} keeps running without it")
            else:
                running.terminate()

        following = asyncio.create_task(follow())
        try:
            return await asyncio.to_thread(running.wait), running.terminated
        finally:
            following.cancel()
