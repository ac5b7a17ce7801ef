"""External health checks: an HTTP request, a TCP connection or a command."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from urllib.parse import urlsplit

from recipes.client.lease_clock import now
from recipes.ctl.core.exit_codes import bad_args
from recipes.ctl.process.supervisor import Supervisor
from recipes.ctl.process.system import through_shell

logger = logging.getLogger("recipes.ctl.sidecar.checks")

OUTPUT_BYTES = 300
"""How much of a failed command's output is shown."""

STARTING_SECONDS = 5.0
"""Startup grace period, during which failures of a check that has never passed are not logged."""


class ExternalCheck:
    """The health check specified by ``--check``. A failure is logged only if its reason has changed.

    Args:
        text: A URL, ``tcp``, or a shell command.
        address: The address that ``tcp`` connects to.
        seconds: The timeout for each check.
        programs: The supervisor that runs the command.
        environ: Additional environment variables for the command.

    Raises:
        CommandError: ``text`` is not a valid check.
    """

    def __init__(self, text: str, address: str, seconds: float, programs: Supervisor, environ: Mapping[str, str]):
        self._seconds = seconds
        self._quiet_until = now() + STARTING_SECONDS
        self._logged = ""
        self._problem: Callable[[], Awaitable[str]]
        if text.lower() == "tcp":
            text = f"tcp://{address.rpartition('://')[2]}"
        if re.match(r"\w+://|https?$|[\w.-]*:\d+(/|$)", text):
            self._problem = _network_check(text, seconds)
        else:
            self._problem = partial(_run, programs, text, environ)

    async def passes(self) -> bool:
        """Return whether the check succeeds now."""
        try:
            async with asyncio.timeout(self._seconds):
                problem = await self._problem()
        except TimeoutError:
            problem = f"timed out after {self._seconds:g} s"
        except OSError as error:
            problem = str(error) or type(error).__name__
        if not problem:
            self._quiet_until, self._logged = 0.0, ""
        elif problem != self._logged and now() >= self._quiet_until:
            self._logged = problem
            logger.warning("--check failed: %s", problem)
        return not problem


def _network_check(text: str, seconds: float) -> Callable[[], Awaitable[str]]:
    """Return a function that probes a URL and returns the failure reason, or an empty string on success."""
    try:
        url = urlsplit(text)
        host, port = url.hostname, url.port
    except ValueError as error:
        raise bad_args(f"--check {text}: {error}") from None
    if url.scheme == "tcp" and host and port:
        return partial(_connect, host, port)
    if url.scheme in ("http", "https") and host:
        return partial(_request, url.geturl(), seconds)
    raise bad_args(f"--check {text}: expected http://HOST:PORT/PATH, https://..., tcp://HOST:PORT or a command")


async def _connect(host: str, port: int) -> str:
    transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, host, port)
    transport.close()
    return ""


async def _request(url: str, seconds: float) -> str:
    from tornado.httpclient import AsyncHTTPClient, HTTPClientError
    from tornado.httputil import HTTPInputError

    async def fetch() -> str:
        try:
            await AsyncHTTPClient().fetch(
                url,
                request_timeout=seconds,
                follow_redirects=False,
                user_agent="kvctl",
                streaming_callback=lambda _: None,
            )
        except (HTTPClientError, HTTPInputError, OSError) as error:
            return str(error) or type(error).__name__
        return ""

    return await asyncio.shield(fetch())  # tornado cannot cancel a request, and logs the failure of an abandoned one


async def _run(programs: Supervisor, line: str, environ: Mapping[str, str]) -> str:
    ended = await programs.run(through_shell(line), environ=environ, quiet=True, tail_bytes=OUTPUT_BYTES, kill_after=0)
    return " ".join((f"exit code {ended.code}", *ended.tail.decode(errors="replace").split())) if ended.code else ""
