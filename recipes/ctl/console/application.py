"""The Tornado application and its routes."""

from __future__ import annotations

import secrets

from tornado.web import Application

from recipes.ctl.console.handlers import (
    EventsHandler,
    FileHandler,
    MissingHandler,
    PageHandler,
    SignInHandler,
    SignOutHandler,
    SnapshotHandler,
)
from recipes.ctl.console.options import Options
from recipes.ctl.console.pages import ROUTES
from recipes.ctl.console.rendering import FOLDER
from recipes.ctl.console.sessions import SessionStore


def make_application(options: Options, sessions: SessionStore, port: int) -> Application:
    """Return the Tornado application.

    Args:
        options: Access settings.
        sessions: The session store.
        port: The listening port. Cookie names include it, because browsers share cookies between a host's ports.
    """
    shared = {"options": options, "sessions": sessions}
    prefix = f"console-{port}"
    return Application(
        [
            *((route.path, PageHandler, {**shared, "route": route}) for route in ROUTES),
            ("/events", EventsHandler, {**shared, "routes": {route.path: route for route in ROUTES}}),
            ("/members/snapshot", SnapshotHandler, shared),
            ("/sign-in", SignInHandler, shared),
            ("/sign-out", SignOutHandler, shared),
            ("/static/(.*)", FileHandler, {"path": str(FOLDER / "static")}),
        ],
        default_handler_class=MissingHandler,
        default_handler_args=shared,
        compress_response=True,
        cookie_prefix=prefix,
        cookie_secret=secrets.token_hex(32),
        xsrf_cookies=True,
        xsrf_cookie_name=f"{prefix}-token",
        xsrf_cookie_kwargs={"httponly": True, "samesite": "Lax", "secure": bool(options.cert_file)},
        # Turn off Tornado's access log, because the handlers log their own failures.
        log_function=lambda handler: None,
    )
