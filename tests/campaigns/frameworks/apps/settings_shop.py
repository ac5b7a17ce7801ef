"""Services whose settings have a default and no cache file, with an entry point for each way to start them.

A request returns the greeting, and ``/exit`` ends the process that gets it, as a limit on requests would.
Each entry point imports its own framework, because the scenarios start many processes.
"""

import logging
import os
import sys
import time
from contextlib import asynccontextmanager

from pydantic import BaseModel

import recipes
import recipes.sync
from tests.campaigns.frameworks.apps import record

logging.basicConfig(format="%(process)d %(message)s")
PORT = int(os.environ["PORT"])

# A scenario creates this file to hold the import, so that it can stop the server meanwhile.
record("importing")
while os.path.exists("slow-import"):
    time.sleep(0.05)


class Settings(BaseModel):
    greeting: str = "default"


svc = (recipes if os.environ["API"] == "async" else recipes.sync).Service("shop", ttl=60)
settings = svc.config("config/shop", Settings, default=Settings())


@settings.on_change("greeting", initial=True)
def note_start(old, new):
    record("started", new)


@svc.task
def work() -> None:
    """Do nothing. This task exists because ``serve()`` needs at least one handler."""


def respond(path):
    if path == "/exit":
        os._exit(0)
    return settings.current.greeting


def wsgi(environ, start_response):
    start_response("200 OK", [])
    return [respond(environ["PATH_INFO"]).encode()]


def asgi(lifespan):
    from starlette.applications import Starlette
    from starlette.responses import PlainTextResponse
    from starlette.routing import Route

    async def page(request):
        return PlainTextResponse(respond(request.url.path))

    return Starlette(routes=[Route("/{path:path}", page)], lifespan=lifespan)


@asynccontextmanager
async def blocking_lifespan(app):
    with svc:
        yield


def __getattr__(name):
    """Return the application that a server asks for."""
    if name == "asgi_app":
        return asgi(svc.lifespan)
    if name == "blocking_asgi_app":
        return asgi(blocking_lifespan)
    if name in ("started_asgi_app", "started_wsgi_app"):
        svc.start()
        return wsgi if "wsgi" in name else asgi(None)
    raise AttributeError(name)


if "uwsgi" in sys.modules:
    sys.modules["uwsgi"].post_fork_hook = svc.start


def run_uwsgi():
    options = ["--master", "--processes=2", "--enable-threads", "--die-on-term", f"--home={sys.prefix}"]
    os.execvp("uwsgi", ["uwsgi", *options, f"--http-socket=127.0.0.1:{PORT}", f"--module={__spec__.name}:wsgi"])


def run_tornado(processes):
    from tornado.web import Application, RequestHandler

    from recipes.integrations.tornado import serve

    class Page(RequestHandler):
        def get(self):
            self.write(respond(self.request.path))

    serve(svc, Application([(".*", Page)]), address="127.0.0.1", port=PORT, processes=int(processes))


def run_aiohttp():
    from aiohttp import web

    async def run_service(app):
        async with svc:
            yield

    app = web.Application()
    app.cleanup_ctx.append(run_service)
    web.run_app(app, host="127.0.0.1", port=PORT)


def run_script():
    with svc:
        pass


def run_command(method):
    import django
    from django.conf import settings as django_settings
    from django.core.management import BaseCommand, execute_from_command_line, get_commands

    class Command(BaseCommand):
        def handle(self, **options):
            getattr(svc, method)()

    django_settings.configure()
    django.setup()
    get_commands()["report"] = Command()
    execute_from_command_line(["manage.py", "report"])


def run_celery():
    from celery import Celery, signals

    # Celery only logs an error in a signal handler, so the worker becomes ready even if the service fails to start.
    # Exit in that case.
    signals.worker_ready.connect(lambda **_: sys.exit(1), weak=False)
    signals.worker_init.connect(lambda **_: svc.start(), weak=False)
    Celery(broker="memory://").worker_main(["worker", "--concurrency=1"])


def test_start():
    run_script()


if __name__ == "__main__":
    globals()[f"run_{sys.argv[1]}"](*sys.argv[2:])
