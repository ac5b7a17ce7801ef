"""The web application: which path is answered by what."""

from __future__ import annotations

import secrets

from tornado.web import Application

from recipes.console.handlers import (
    EventsHandler,
    FileHandler,
    MissingHandler,
    PageHandler,
    SignInHandler,
    SignOutHandler,
    SnapshotHandler,
)
from recipes.console.options import Options
from recipes.console.pages import ROUTES
from recipes.console.rendering import FOLDER
from recipes.console.sessions import Visitors


def make_application(options: Options, visitors: Visitors, port: int) -> Application:
    """Return the application.

    Args:
        options: What is allowed.
        visitors: Who is here.
        port: Where it is served: browsers share cookies between the ports of a machine, so theirs are named after it.
    """
    shared = {"options": options, "visitors": visitors}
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
        log_function=lambda handler: None,  # what failed is logged where it fails
    )
