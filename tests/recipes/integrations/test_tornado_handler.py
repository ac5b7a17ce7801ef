"""``http_status``, and the ``ServiceHandler`` that applies it."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable

import pytest
from tornado.httpclient import AsyncHTTPClient, HTTPResponse
from tornado.web import HTTPError, RequestHandler

from kvserver.errors import Code
from recipes import errors, sync
from recipes.errors import http_status
from recipes.integrations.tornado import ServiceHandler
from tests.recipes.integrations.backends import LIBRARIES, calling
from tests.recipes.integrations.tornado_server import serving
from tests.tools.pages import REFERENCE

SECRET = "locks/customers/ada"

STATUSES = [
    (errors.AcquireUnavailableError(SECRET), 503),
    (errors.UnavailableError(SECRET), 503),
    (errors.DeadlineExceededError(SECRET), 503),
    (errors.OutcomeUnknownError(Code.UNAVAILABLE, SECRET), 503),
    (errors.SessionLostError(SECRET), 503),
    (errors.NoInstanceError(SECRET), 503),
    (errors.AcquireTimeoutError(SECRET), 409),
    (errors.ConfigConflictError(SECRET), 409),
    (errors.QueueFullError(SECRET), 429),
    (errors.TopicFullError(SECRET), 429),
]


def caused_by_outage(error: Exception) -> Exception:
    error.__cause__ = errors.UnavailableError(SECRET)
    return error


async def respond(base: type[RequestHandler], get: Callable[[RequestHandler], object]) -> HTTPResponse:
    async with serving([("/", type("Handler", (base,), {"get": get}))]) as address:
        client = AsyncHTTPClient(force_instance=True)
        try:
            return await client.fetch(f"http://{address}/", raise_error=False, request_timeout=60)
        finally:
            client.close()


def raising(error: BaseException) -> Callable[[RequestHandler], object]:
    def get(handler: RequestHandler) -> None:
        raise error

    return get


def application_log(caplog: pytest.LogCaptureFixture) -> list[tuple[int, bool]]:
    """Return each record's level, and whether it has a traceback."""
    return [(one.levelno, bool(one.exc_info)) for one in caplog.records if one.name == "tornado.application"]


def test_http_status_agrees_with_the_table_in_the_reference() -> None:
    rows = re.findall(r"(?m)^\| (\[`.*?) \| .* \| (\d+) \|$", (REFERENCE / "errors.md").read_text())
    documented = {name: int(status) for names, status in rows for name in re.findall(r"\[`(\w+)`\]", names)}
    assert documented == {type(error).__name__: http_status(error) for error, _ in STATUSES}


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("error", "status"),
    [*STATUSES, (ExceptionGroup("tasks", [errors.UnavailableError(SECRET), errors.NoInstanceError(SECRET)]), 503)],
    ids=lambda value: type(value).__name__,
)
async def test_retryable_error_gets_its_status_and_one_warning(
    error: Exception, status: int, caplog: pytest.LogCaptureFixture
) -> None:
    response = await respond(ServiceHandler, raising(error))
    assert response.code == status
    assert SECRET not in f"{response.reason} {response.headers} {response.body!r}"
    assert application_log(caplog) == [(logging.WARNING, False)]
    assert SECRET in caplog.text


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "error",
    [
        caused_by_outage(KeyError(SECRET)),
        caused_by_outage(ConnectionError(SECRET)),
        TimeoutError(SECRET),
        errors.ClientError(Code.PERMISSION_DENIED, SECRET),
        ExceptionGroup("tasks", [errors.UnavailableError(SECRET), KeyError(SECRET)]),
        ExceptionGroup("tasks", [errors.UnavailableError(SECRET), errors.QueueFullError(SECRET)]),
    ],
    ids=repr,
)
async def test_other_error_keeps_its_500_and_its_traceback(error: Exception, caplog: pytest.LogCaptureFixture) -> None:
    response = await respond(ServiceHandler, raising(error))
    assert response.code == 500
    assert SECRET.encode() not in response.body
    assert application_log(caplog) == [(logging.ERROR, True)]


@pytest.mark.asyncio
async def test_status_that_the_application_chose_is_kept() -> None:
    assert (await respond(ServiceHandler, raising(caused_by_outage(HTTPError(404))))).code == 404
    assert (await respond(ServiceHandler, lambda handler: handler.send_error())).code == 500
    exc_info = (errors.UnavailableError, errors.UnavailableError(SECRET), None)
    assert (await respond(ServiceHandler, lambda handler: handler.send_error(502, exc_info=exc_info))).code == 502


@pytest.mark.asyncio
async def test_outage_after_the_response_has_begun_keeps_its_traceback(caplog: pytest.LogCaptureFixture) -> None:
    def get(handler: RequestHandler) -> None:
        handler.finish("sold")
        raise errors.UnavailableError(SECRET)

    assert (await respond(ServiceHandler, get)).code == 200
    assert application_log(caplog) == [(logging.ERROR, True)]


@pytest.mark.asyncio
async def test_plain_request_handler_still_responds_with_500() -> None:
    assert (await respond(RequestHandler, raising(errors.UnavailableError(SECRET)))).code == 500


@pytest.mark.parametrize("library", LIBRARIES)
def test_call_to_a_service_without_instances_is_a_503_unlike_one_to_another_host(
    library: str, cluster: sync.Client
) -> None:
    with calling(library, cluster, ["payments"]) as caller:
        with pytest.raises(Exception, match="no available instance") as no_instance:
            caller.send("GET", "http://payments/")
        with pytest.raises(Exception, match="not known") as other_host:
            caller.send("GET", "http://unknown.invalid/")
    assert not isinstance(no_instance.value, errors.RecipeError)
    assert (http_status(no_instance.value), http_status(other_host.value)) == (503, None)


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("error", "retry_after"),
    [(errors.UnavailableError(SECRET), "5"), (errors.QueueFullError(SECRET), "5"), (KeyError("a bug"), None)],
)
async def test_only_a_failure_that_can_be_retried_has_retry_after(error: Exception, retry_after: str | None) -> None:
    assert (await respond(ServiceHandler, raising(error))).headers.get("Retry-After") == retry_after
