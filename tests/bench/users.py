"""Users on the servers under comparison: root for the bench's own questions, one for the load."""

from __future__ import annotations

from collections.abc import Iterable

import grpc

from kvserver.proto import auth_pb2, rpc_pb2
from recipes import sync
from recipes.ctl.inventory.service_grants import grants_for
from recipes.service.recipe_use import RecipeUse

PASSWORD = "a password of the bench"


def _authenticate(channel: grpc.Channel, name: str) -> str:
    request = rpc_pb2.AuthenticateRequest(name=name, password=PASSWORD).SerializeToString()
    answer = channel.unary_unary("/etcdserverpb.Auth/Authenticate")(request, timeout=60)
    return rpc_pb2.AuthenticateResponse.FromString(answer).token


def enable(channel: grpc.Channel, key: bytes) -> tuple[str, str]:
    """Turn on users: root, and one whose role may read and write one key.

    Returns:
        The tokens of the two, logged in.
    """
    permission = auth_pb2.Permission(permType=auth_pb2.Permission.READWRITE, key=key)
    for call, request in (
        ("UserAdd", rpc_pb2.AuthUserAddRequest(name="root", password=PASSWORD)),
        ("UserGrantRole", rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root")),
        ("UserAdd", rpc_pb2.AuthUserAddRequest(name="loader", password=PASSWORD)),
        ("RoleAdd", rpc_pb2.AuthRoleAddRequest(name="loader")),
        ("RoleGrantPermission", rpc_pb2.AuthRoleGrantPermissionRequest(name="loader", perm=permission)),
        ("UserGrantRole", rpc_pb2.AuthUserGrantRoleRequest(user="loader", role="loader")),
        ("AuthEnable", rpc_pb2.AuthEnableRequest()),
    ):
        channel.unary_unary(f"/etcdserverpb.Auth/{call}")(request.SerializeToString(), timeout=60)
    return _authenticate(channel, "root"), _authenticate(channel, "loader")


def grant(root: sync.Client, role: str, uses: Iterable[RecipeUse]) -> None:
    """Give a role the permissions that ``kvctl role grant-service`` grants for these uses."""
    for permission, _ in grants_for(uses, namespace=b""):
        root.auth.grant_permission(role, permission.access, permission.key, range_end=permission.range_end or None)
