"""The responses to failures that a client can retry."""

import logging

import httpx
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from sqlalchemy.exc import OperationalError

import recipes

logger = logging.getLogger(__name__)


def add_error_responses(app: FastAPI) -> None:
    @app.exception_handler(recipes.AcquireTimeoutError)
    async def busy(request: Request, error: Exception) -> JSONResponse:
        return JSONResponse({"detail": "busy"}, 409)

    # AcquireUnavailableError is an AcquireTimeoutError, and would get 409 without its line.
    @app.exception_handler(recipes.AcquireUnavailableError)
    @app.exception_handler(recipes.UnavailableError)
    @app.exception_handler(recipes.DeadlineExceededError)
    @app.exception_handler(recipes.OutcomeUnknownError)
    @app.exception_handler(recipes.SessionLostError)
    @app.exception_handler(httpx.TransportError)  # from another service
    @app.exception_handler(OperationalError)  # from the database
    async def unavailable(request: Request, error: Exception) -> JSONResponse:
        logger.warning("responding with 503: %r", error)
        return JSONResponse({"detail": "try again later"}, 503, {"Retry-After": "5"})
