"""Health checks over the network: a TCP connection or an HTTP request."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from urllib.parse import urlsplit

from recipes._base.loggers import get_logger
from recipes.client.lease_clock import now

logger = get_logger("recipes.registration.healthcheck")

STARTING_SECONDS = 5.0
"""How long a check that has never passed fails silently, while the program starts."""

CHECK_SHARE_MAX = 0.9
"""The share of the check interval that a check may take, so that its own timeout fires first and is logged."""


class Probe:
    """A health check with a timeout that logs each new reason for its failure.

    Args:
        problem: Returns what is wrong, or an empty string.
        seconds: The timeout of one check.
        label: What the log calls the check.
        log: The logger for failures.
    """

    def __init__(self, problem: Callable[[], Awaitable[str]], seconds: float, label: str, log: logging.Logger) -> None:
        self.problem = problem
        self._seconds = seconds
        self._label = label
        self._log = log
        self._quiet_until = now() + STARTING_SECONDS
        self._logged = ""

    async def passes(self) -> bool:
        """Run the check and return whether it passed."""
        try:
            async with asyncio.timeout(self._seconds):
                problem = await self.problem()
        except TimeoutError:
            problem = f"timed out after {self._seconds:g} s"
        except OSError as error:
            problem = str(error) or type(error).__name__
        if not problem:
            self._quiet_until = 0.0
            self._logged = ""
        elif problem != self._logged and now() >= self._quiet_until:
            self._logged = problem
            self._log.warning("%s failed: %s", self._label, problem)
        return not problem


class NetworkCheck(Probe):
    """Passes while a port accepts connections, or a URL responds with 2xx.

    Args:
        target: ``tcp``, ``tcp://HOST:PORT``, or an HTTP or HTTPS URL.
        address: What ``tcp`` connects to.
        seconds: The timeout of one check.
        label: What the log calls the check.
        log: The logger for failures.

    Raises:
        ValueError: The target is none of these.
    """

    def __init__(
        self, target: str, address: str, seconds: float, label: str = "", log: logging.Logger = logger
    ) -> None:
        if target.lower() == "tcp":
            target = f"tcp://{address.rpartition('://')[2]}"
        url = urlsplit(target)
        host = url.hostname
        port = url.port
        if url.scheme == "tcp" and host and port:
            problem = partial(_connect, host, port)
        elif url.scheme in ("http", "https") and host:
            problem = partial(_request, url.geturl(), seconds)
        else:
            raise ValueError("expected http://HOST:PORT/PATH, https://..., tcp://HOST:PORT or tcp")
        super().__init__(problem, seconds, label or f"the health check {target}", log)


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

    return await asyncio.shield(fetch())  # Tornado cannot cancel a request, and logs the failure of an abandoned one
