"""The responses to failures that a client can retry."""

import logging

import httpx
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from sqlalchemy.exc import OperationalError

from recipes.errors import RecipeError, http_status

logger = logging.getLogger(__name__)


def add_error_responses(app: FastAPI) -> None:
    @app.exception_handler(RecipeError)
    @app.exception_handler(httpx.TransportError)  # from another service
    @app.exception_handler(OperationalError)  # from the database
    @app.exception_handler(ExceptionGroup)  # from an asyncio.TaskGroup
    async def retry_later(request: Request, error: Exception) -> JSONResponse:
        # Set the database's errors aside, also those in a group: they are outages.
        _, others = ExceptionGroup("all", [error]).split(OperationalError)
        status = 503 if others is None else http_status(others)
        if status is None:
            raise error
        logger.warning("responding with %d: %r", status, error)
        return JSONResponse({"detail": "try again later"}, status, {"Retry-After": "5"})
