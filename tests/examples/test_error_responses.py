"""The samples' exception handlers respond with a status and ``Retry-After`` to the failures that a client can retry."""

from __future__ import annotations

import runpy
from pathlib import Path
from typing import Any

import pytest

from recipes import AcquireTimeoutError, UnavailableError

pytestmark = pytest.mark.slow

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"


def flask_response(error: Exception) -> Any:
    pytest.importorskip("flask")
    app = runpy.run_path(str(EXAMPLES / "frameworks" / "flask_service.py"))["app"]

    @app.get("/fail")
    def fail() -> str:
        raise error

    return app.test_client().get("/fail")


def fastapi_response(error: Exception) -> Any:
    pytest.importorskip("sqlalchemy")
    app = pytest.importorskip("fastapi").FastAPI()
    runpy.run_path(str(EXAMPLES / "project" / "shop" / "errors.py"))["add_error_responses"](app)

    @app.get("/fail")
    async def fail() -> str:
        raise error

    return pytest.importorskip("fastapi.testclient").TestClient(app, raise_server_exceptions=False).get("/fail")


@pytest.mark.parametrize("respond", [flask_response, fastapi_response])
@pytest.mark.parametrize(
    ("error", "status"),
    [
        (UnavailableError("down"), 503),
        (AcquireTimeoutError("busy"), 409),
        (ExceptionGroup("tasks", [UnavailableError("down"), UnavailableError("down")]), 503),
        (ExceptionGroup("tasks", [UnavailableError("down"), KeyError("a bug")]), 500),
    ],
)
def test_status_and_retry_after(respond: Any, error: Exception, status: int) -> None:
    response = respond(error)
    assert (response.status_code, response.headers.get("Retry-After")) == (status, None if status == 500 else "5")


def test_outage_of_the_database_is_a_503_also_in_a_group() -> None:
    outage = pytest.importorskip("sqlalchemy.exc").OperationalError("SELECT 1", None, OSError())
    for error in (outage, ExceptionGroup("tasks", [outage, UnavailableError("down")])):
        assert fastapi_response(error).status_code == 503
