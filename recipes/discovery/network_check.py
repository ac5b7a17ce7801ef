"""Health checks over the network: a TCP connection or an HTTP request."""

from __future__ import annotations

import asyncio
import logging
from base64 import b64encode
from collections.abc import Awaitable, Callable
from functools import partial
from urllib.parse import SplitResult, quote, unquote_to_bytes, urlsplit

from recipes._base.loggers import get_logger
from recipes._base.url_passwords import hide_url_passwords
from recipes.client.lease_clock import now

logger = get_logger("recipes.registration.healthcheck")

STARTING_SECONDS = 5.0
"""How long a check that has never passed fails silently, while the program starts."""

CHECK_SHARE_MAX = 0.9
"""The share of the check interval that a check may take, so that its own timeout fires first and is logged."""


class ProbeFailedError(Exception):
    """A probe did not pass. The message names it and the reason."""


class Probe:
    """A health check with a timeout.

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

    async def verify(self) -> bool:
        """Run the check and return True.

        Raises:
            ProbeFailedError: It did not pass.
        """
        try:
            async with asyncio.timeout(self._seconds):
                problem = await self.problem()
        except TimeoutError:
            problem = f"timed out after {self._seconds:g} s"
        except OSError as error:
            problem = str(error) or type(error).__name__
        if problem:
            raise ProbeFailedError(hide_url_passwords(f"{self._label} failed: {problem}"))
        return True

    async def passes(self) -> bool:
        """Run the check and return whether it passed. Log each new reason for a failure."""
        try:
            await self.verify()
        except ProbeFailedError as error:
            if str(error) != self._logged and now() >= self._quiet_until:
                self._logged = str(error)
                self._log.warning("%s", error)
            return False
        self._quiet_until = 0.0
        self._logged = ""
        return True


class NetworkCheck(Probe):
    """Passes while a port accepts connections, or a URL responds with 2xx.

    Args:
        target: ``tcp``, ``tcp://HOST:PORT``, or an HTTP or HTTPS URL.
        address: What ``tcp`` connects to.
        seconds: The timeout of one check.
        label: What the log calls the check.
        log: The logger for failures.
        virtual_host: A ``Host`` header to try if the application rejects the URL's own.

    Raises:
        ValueError: The target is none of these.
    """

    def __init__(
        self,
        target: str,
        address: str,
        seconds: float,
        label: str = "",
        log: logging.Logger = logger,
        *,
        virtual_host: str = "",
    ) -> None:
        if target.lower() == "tcp":
            target = f"tcp://{address.rpartition('://')[2]}"
        try:
            url = urlsplit(target)
            port = url.port
        except ValueError:  # its message may quote a part of the password
            raise ValueError("invalid host or port; in a password, percent-encode special characters") from None
        host = url.hostname
        problem: Callable[[], Awaitable[str]]
        if url.scheme == "tcp" and host and port:
            problem = partial(_connect, host, port)
        elif url.scheme in ("http", "https") and host:
            problem = _HttpCheck(url, seconds, virtual_host).problem
        else:
            raise ValueError("expected http://HOST:PORT/PATH, https://..., tcp://HOST:PORT or tcp")
        super().__init__(problem, seconds, label or f"the health check {target}", log)


async def _connect(host: str, port: int) -> str:
    transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, host, port)
    transport.close()
    return ""


def _authorization(url: SplitResult) -> dict[str, str]:
    """Return the header for a URL's credentials. Tornado would send them still percent-encoded."""
    if url.username is None:
        return {}
    credentials = unquote_to_bytes(f"{url.username}:{url.password or ''}")
    return {"Authorization": f"Basic {b64encode(credentials).decode()}"}


class _HttpCheck:
    """Requests a URL with the ``Host`` header that the application last accepted, since it may log each rejection."""

    def __init__(self, url: SplitResult, seconds: float, virtual_host: str) -> None:
        self._url = url
        self._seconds = seconds
        self._host_headers: list[dict[str, str]] = [{}]
        if virtual_host:
            self._host_headers.append({"Host": quote(virtual_host)})

    async def problem(self) -> str:
        rejections: dict[str, str] = {}  # the first description of each distinct response
        for header in self._host_headers:
            status, problem = await _request(self._url, self._seconds, header)
            # Frameworks respond to an unknown host with a redirect, 400, 403, 404 or 421.
            if not 300 <= status < 500:
                self._host_headers = [header, *(other for other in self._host_headers if other != header)]
                return problem
            rejections.setdefault(problem, f"{problem} (with Host: {header['Host']})" if header else problem)
        return "; ".join(rejections.values())


async def _request(url: SplitResult, seconds: float, headers: dict[str, str]) -> tuple[int, str]:
    """Return the status, or 0 without a response, and what is wrong."""
    from tornado.httpclient import AsyncHTTPClient, HTTPClientError
    from tornado.httputil import HTTPInputError

    async def fetch() -> tuple[int, str]:
        try:
            response = await AsyncHTTPClient().fetch(
                url._replace(netloc=url.netloc.rpartition("@")[2]).geturl(),
                headers=_authorization(url) | headers,
                request_timeout=seconds,
                follow_redirects=False,
                user_agent="kvctl",
                streaming_callback=lambda _: None,
            )
        except HTTPClientError as error:
            return error.code, str(error)
        except (HTTPInputError, OSError) as error:
            return 0, str(error) or type(error).__name__
        return response.code, ""

    return await asyncio.shield(fetch())  # Tornado cannot cancel a request, and logs the failure of an abandoned one
