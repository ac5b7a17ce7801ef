"""``auth enable``, ``disable`` and ``status``."""

from __future__ import annotations

from kvserver.proto import rpc_pb2
from recipes.ctl.core.exit_codes import CommandError
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.printers.rows import format_bool


def enable(invocation: Invocation) -> None:
    """Enable authentication. If necessary, first create the root role and grant it to root."""
    invocation.expect_words(0, "auth enable command does not accept any arguments")
    try:
        invocation.call("Auth/AuthEnable", rpc_pb2.AuthEnableRequest(), rpc_pb2.AuthEnableResponse)
    except CommandError as error:
        if error.text != "etcdserver: root user does not have root role":
            raise
        invocation.call("Auth/RoleAdd", rpc_pb2.AuthRoleAddRequest(name="root"), rpc_pb2.AuthRoleAddResponse)
        request = rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root")
        invocation.call("Auth/UserGrantRole", request, rpc_pb2.AuthUserGrantRoleResponse)
        invocation.call("Auth/AuthEnable", rpc_pb2.AuthEnableRequest(), rpc_pb2.AuthEnableResponse)
    invocation.line("Authentication Enabled")


def disable(invocation: Invocation) -> None:
    """Disable authentication."""
    invocation.expect_words(0, "auth disable command does not accept any arguments")
    invocation.call("Auth/AuthDisable", rpc_pb2.AuthDisableRequest(), rpc_pb2.AuthDisableResponse)
    invocation.line("Authentication Disabled")


def status(invocation: Invocation) -> None:
    """Print whether authentication is enabled."""
    invocation.expect_words(0, "auth status command does not accept any arguments")
    response = invocation.call("Auth/AuthStatus", rpc_pb2.AuthStatusRequest(), rpc_pb2.AuthStatusResponse)
    text = f"Authentication Status: {format_bool(response.enabled)}\nAuthRevision: {response.authRevision}"
    invocation.printer().summary(text, response)
