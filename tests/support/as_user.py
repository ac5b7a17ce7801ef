"""Makes a test's clients act as a user who is not root, and whose tokens expire all the time.

The user may read and write every key. The servers therefore make all their permission checks, and deny only what needs
root. The recipes' tests use this with ``RECIPES_AS_USER``, and the chaos campaign with ``--tokens``.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from unittest import mock

from recipes.client.transport.settings import ChannelConfig
from tests.support.as_user_site import sitecustomize
from tests.support.waiting import SECONDS_MAX

USER = "tester"
PASSWORD = "a password of the tests"

# Any file can serve as the secret that signs the tokens.
_AUTH_TOKEN = {"simple": "simple", "jwt": f"jwt,sign-method=HS256,priv-key={__file__},ttl=2s"}

TOKEN_KINDS = tuple(_AUTH_TOKEN)
"""A simple token expires after one idle second. A JWT expires after one to two seconds, even if it is in use."""

RECIPES_TOKENS = os.environ.get("RECIPES_AS_USER", "")
"""The kind of token with which the recipes' tests run. If it is empty, they run without authentication."""

if RECIPES_TOKENS not in ("", *TOKEN_KINDS):
    raise ValueError(f"RECIPES_AS_USER is {RECIPES_TOKENS}: set it to {' or '.join(TOKEN_KINDS)}, or unset it")


def server_settings(tokens: str) -> dict[str, Any]:
    """Return the fields of ``Config`` for a kind of token, with the cheapest password hash."""
    return {"auth_token": _AUTH_TOKEN[tokens], "auth_token_ttl": 1, "bcrypt_cost": 4}


def server_flags(tokens: str) -> list[str]:
    """Return the same settings as flags of kvserver or etcd."""
    return [f"--{name.replace('_', '-')}={value}" for name, value in server_settings(tokens).items()]


def enable_authentication(endpoint: str) -> None:
    """Create root and the user on a new cluster, and enable authentication."""
    for name in ("root", USER):
        _post(endpoint, "role/add", name=name)
        _post(endpoint, "user/add", name=name, password=PASSWORD)
        _post(endpoint, "user/grant", user=name, role=name)
    _post(endpoint, "role/grant", name=USER, perm={"permType": "READWRITE", "key": "AA==", "range_end": "AA=="})
    _post(endpoint, "enable")


def root_headers(endpoint: str) -> dict[str, str]:
    """Log in as root, and return the headers for a request to the JSON gateway."""
    return {"Authorization": _post(endpoint, "authenticate", name="root", password=PASSWORD)["token"]}


@contextmanager
def logged_in() -> Iterator[None]:
    """Make every new client that names no user log in as the user, in this process and in its children."""
    login = f"{USER}:{PASSWORD}"
    paths = str(Path(sitecustomize.__file__).parent), os.environ.get("PYTHONPATH")
    variables = {
        "PYTHONPATH": os.pathsep.join(filter(None, paths)),
        sitecustomize.LOGIN_VARIABLE: login,
        "ETCDCTL_USER": login,
    }
    with (
        mock.patch.dict(os.environ, variables),
        mock.patch.object(ChannelConfig, "__init__", sitecustomize.with_login(ChannelConfig.__init__, login)),
    ):
        yield


def _post(endpoint: str, path: str, **body: object) -> Any:
    with closing(HTTPConnection(endpoint, timeout=SECONDS_MAX)) as gateway:
        gateway.request("POST", f"/v3/auth/{path}", json.dumps(body))
        response = gateway.getresponse()
        content = json.load(response)
    assert response.status == HTTPStatus.OK, content
    return content
