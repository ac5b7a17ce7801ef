"""A request handler that responds to outages and contention with their own HTTP statuses."""

from __future__ import annotations

from types import TracebackType
from typing import Any

from tornado.log import app_log
from tornado.web import RequestHandler

from recipes.errors import http_status

RETRY_AFTER_SECONDS = 5
"""The value of the ``Retry-After`` header for a failure that the client can retry."""


class ServiceHandler(RequestHandler):
    """A ``RequestHandler`` that responds with 503, 409 or 429 where :func:`~recipes.errors.http_status` says so.

    Such a response has the header ``Retry-After: 5``, and its exception is logged as a one-line warning, so base your
    alerts on the status codes. Any other exception keeps its 500 and its traceback. The body comes from
    ``write_error``, which shows an exception's text only in Tornado's debug mode.
    """

    __can_retry = False

    def clear(self) -> None:
        """Reset the response, and add ``Retry-After`` if the client can retry. ``write_error`` can override it."""
        super().clear()
        if self.__can_retry:
            self.set_header("Retry-After", RETRY_AFTER_SECONDS)

    def log_exception(
        self, typ: type[BaseException] | None, value: BaseException | None, tb: TracebackType | None
    ) -> None:
        """Log an exception. It keeps its traceback if it has no status, or if the response has already begun."""
        if value is None or self._headers_written or (status := http_status(value)) is None:
            super().log_exception(typ, value, tb)
        else:
            warn_briefly(self, status, value)

    def send_error(self, status_code: int = 500, **kwargs: Any) -> None:
        """Send an error, with the status of its exception in place of 500."""
        _, error, _ = kwargs.get("exc_info") or (None, None, None)
        if status_code == 500 and error is not None:
            status_code = http_status(error) or status_code
            self.__can_retry = status_code != 500
        super().send_error(status_code, **kwargs)


def warn_briefly(handler: RequestHandler, code: int, error: BaseException) -> None:
    """Log an HTTP status or a close code and its cause on one line, as Tornado logs an ``HTTPError``."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    app_log.warning("%d %s: %s: %s", code, handler._request_summary(), type(error).__name__, error)
