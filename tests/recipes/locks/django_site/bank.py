"""The site: accounts, and views that deposit under a lock."""

from __future__ import annotations

import os
from urllib.parse import urlsplit

import django
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.db import connections
from django.http import HttpResponse
from django.urls import path

from recipes import Service

url = urlsplit(os.environ["DATABASE_URL"])
database = {
    "ENGINE": "django.db.backends.postgresql",
    "NAME": url.path.removeprefix("/"),
    "USER": url.username,
    "HOST": url.hostname,
    "PORT": url.port,
}
if url.scheme == "sqlite":
    options = {"init_command": "PRAGMA synchronous = OFF", "timeout": 60}
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": url.path.removeprefix("/"), "OPTIONS": options}
settings.configure(
    DATABASES={"default": {**database, "ATOMIC_REQUESTS": True}, "other": database},
    INSTALLED_APPS=["recipes.integrations.django.fence"],
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    SECRET_KEY="only for tests",
)
django.setup()

svc = Service("bank", ttl=30)


def open_account(account: str) -> None:
    with connections["default"].cursor() as cursor:
        cursor.execute("CREATE TABLE IF NOT EXISTS accounts (name text PRIMARY KEY, balance int)")
        cursor.execute("INSERT INTO accounts VALUES (%s, 0)", [account])


def balance_of(account: str, using: str = "default") -> int:
    with connections[using].cursor() as cursor:
        cursor.execute("SELECT balance FROM accounts WHERE name = %s", [account])
        return cursor.fetchone()[0]


def add_one(account: str, using: str = "default") -> None:
    """Read and then write, which loses an update unless a lock covers both and the commit."""
    balance = balance_of(account, using)
    with connections[using].cursor() as cursor:
        cursor.execute("UPDATE accounts SET balance = %s WHERE name = %s", [balance + 1, account])


@svc.locked("locks/accounts/{account}", timeout=120)
def deposit(request, account: str) -> HttpResponse:
    add_one(account)
    return HttpResponse()


@svc.locked("locks/accounts/{account}", timeout=120)
async def add_one_async(account: str) -> None:
    await sync_to_async(add_one)(account)


def deposit_through_async_code(request, account: str) -> HttpResponse:
    async_to_sync(add_one_async)(account)
    return HttpResponse()


urlpatterns = [
    path("plain/<account>", deposit),
    path("async/<account>", deposit_through_async_code),
    path("health", lambda request: HttpResponse()),
]
wsgi = get_wsgi_application()
asgi = get_asgi_application()
