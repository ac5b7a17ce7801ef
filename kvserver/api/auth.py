"""The Auth service: users, roles, permissions and login.

Passwords are hashed before they are proposed, and only the digest of a token is replicated. Neither secret appears in a
log, a snapshot or a peer message.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from kvserver import errors
from kvserver.api.calls import internal_error, read_call, unchecked
from kvserver.api.passwords import Passwords
from kvserver.auth.changes import CHANGES
from kvserver.auth.store import AuthStore
from kvserver.auth.tokens import digest_of
from kvserver.errors import KvError
from kvserver.node.core.transport import Done
from kvserver.node.service import NodeService
from kvserver.proto import rpc_pb2 as pb
from kvserver.system.host_port import peer_host
from kvserver.wire.server import RequestHead, Responder, UnaryHandler, UnaryMethod

PREFIX = b"/etcdserverpb.Auth/"

_tasks: set[asyncio.Task[None]] = set()
"""Strong references to calls awaiting a password hash: the event loop references tasks only weakly."""


def _awaited(name: str, method: Callable[[Any], Coroutine[None, None, bytes]]) -> Callable[[Any, Done], None]:
    """Adapt a coroutine function to the callback interface."""

    async def run(request: object, done: Done) -> None:
        try:
            done(await method(request))
        except KvError as error:
            done(error)
        except Exception:
            done(internal_error(name))

    def start(request: object, done: Done) -> None:
        task = asyncio.get_running_loop().create_task(run(request, done))
        _tasks.add(task)
        task.add_done_callback(_tasks.discard)

    return start


class AuthService:
    """The Auth RPCs that need more than a log entry."""

    def __init__(self, node: NodeService) -> None:
        self._node = node
        self._passwords = Passwords(node.bcrypt_cost)

    # -- passwords ----------------------------------------------------------------------------------------------------

    async def user_add(self, request: pb.AuthUserAddRequest) -> bytes:
        """Add a user."""
        request.hashedPassword = "" if request.options.no_password else await self._passwords.hash(request.password)
        request.password = ""
        return await self._node.call(self._node.change_auth, "UserAdd", request)

    async def user_change_password(self, request: pb.AuthUserChangePasswordRequest) -> bytes:
        """Change a user's password. An empty password disables password login for the user."""
        request.hashedPassword = await self._passwords.hash(request.password) if request.password else ""
        request.password = ""
        return await self._node.call(self._node.change_auth, "UserChangePassword", request)

    async def authenticate(self, client: str, request: pb.AuthenticateRequest) -> bytes:
        """Authenticate a user and issue a token.

        An unknown user, a wrong password and a user without a password get the same error after the same delay.

        Args:
            client: the client's address.
            request: the user name and password.
        """
        node = self._node
        while True:
            auth = await self._auth()
            if not auth.enabled:
                raise errors.AuthNotEnabledError
            revision = auth.revision
            user = auth.find_user(request.name)
            hashed = "" if user is None else user.password
            if not await self._passwords.matches(request.password, hashed, user=request.name, client=client):
                raise errors.AuthFailedError
            signed = node.users.signed
            if signed is not None:
                token = signed.sign(request.name, revision)
                return pb.AuthenticateResponse(header=node.response_header(), token=token).SerializeToString()
            token = secrets.token_urlsafe(32)
            try:
                await node.call(node.log_in, request.name, digest_of(token.encode()), revision)
            except errors.AuthOldRevisionError:
                # Users or roles changed while the password was being verified. The password may have changed too, so
                # verify it again.
                continue
            return pb.AuthenticateResponse(header=node.response_header(), token=token).SerializeToString()

    # -- reading ------------------------------------------------------------------------------------------------------

    async def _auth(self) -> AuthStore:
        future: asyncio.Future[AuthStore] = asyncio.get_running_loop().create_future()

        def done(result: AuthStore | KvError) -> None:
            if not future.done():
                if isinstance(result, KvError):
                    future.set_exception(result)
                else:
                    future.set_result(result)

        self._node.read_auth(done)
        return await future

    def reading(self, build_response: Callable[[AuthStore, Any], Any]) -> Callable[[Any, Done], None]:
        """Build a method that responds from a linearizable read of the auth store."""

        def method(request: object, done: Done) -> None:
            def read(auth: AuthStore | KvError) -> None:
                if isinstance(auth, KvError):
                    done(auth)
                    return
                try:
                    response = build_response(auth, request)
                except KvError as error:
                    done(error)
                    return
                response.header.CopyFrom(self._node.response_header())
                done(response.SerializeToString())

            self._node.read_auth(read)

        return method


def _status(auth: AuthStore, request: pb.AuthStatusRequest) -> pb.AuthStatusResponse:
    return pb.AuthStatusResponse(enabled=auth.enabled, authRevision=auth.revision)


def _users(auth: AuthStore, request: pb.AuthUserListRequest) -> pb.AuthUserListResponse:
    return pb.AuthUserListResponse(users=auth.users())


def _user(auth: AuthStore, request: pb.AuthUserGetRequest) -> pb.AuthUserGetResponse:
    return pb.AuthUserGetResponse(roles=auth.user(request.name).roles)


def _roles(auth: AuthStore, request: pb.AuthRoleListRequest) -> pb.AuthRoleListResponse:
    return pb.AuthRoleListResponse(roles=auth.roles())


def _role(auth: AuthStore, request: pb.AuthRoleGetRequest) -> pb.AuthRoleGetResponse:
    return pb.AuthRoleGetResponse(perm=auth.permissions(request.role))


def _authenticate_call(node: NodeService, service: AuthService) -> UnaryHandler:
    """Build the Authenticate handler, which needs the client's address."""

    def handle(conn: Responder, stream_id: int, head: RequestHead, message: bytes) -> None:
        client = peer_host(conn.peer)
        method = _awaited("Authenticate", partial(service.authenticate, client))
        read_call(node, "Authenticate", pb.AuthenticateRequest.FromString, unchecked, method)(
            conn, stream_id, head, message
        )

    return handle


def methods(node: NodeService) -> dict[bytes, UnaryMethod]:
    """Return the service's methods by path."""
    service = AuthService(node)
    table: dict[str, tuple[Any, Callable[[Any, Done], None]]] = {
        name: (change.request, partial(node.change_auth, name)) for name, change in CHANGES.items()
    }
    table |= {
        "UserAdd": (pb.AuthUserAddRequest, _awaited("UserAdd", service.user_add)),
        "UserChangePassword": (
            pb.AuthUserChangePasswordRequest,
            _awaited("UserChangePassword", service.user_change_password),
        ),
        "AuthStatus": (pb.AuthStatusRequest, service.reading(_status)),
        "UserList": (pb.AuthUserListRequest, service.reading(_users)),
        "UserGet": (pb.AuthUserGetRequest, service.reading(_user)),
        "RoleList": (pb.AuthRoleListRequest, service.reading(_roles)),
        "RoleGet": (pb.AuthRoleGetRequest, service.reading(_role)),
    }
    return {
        PREFIX + name.encode(): UnaryMethod(read_call(node, name, message.FromString, unchecked, method))
        for name, (message, method) in table.items()
    } | {PREFIX + b"Authenticate": UnaryMethod(_authenticate_call(node, service))}
