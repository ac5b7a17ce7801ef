"""``user add``, ``delete``, ``get``, ``list``, ``passwd``, ``grant-role`` and ``revoke-role``."""

from __future__ import annotations

from kvserver.proto import auth_pb2, rpc_pb2
from kvserver.system.bounded_input import read_line
from kvserver.system.textfile import readable
from recipes.ctl.core.exit_codes import bad_args
from recipes.ctl.core.invocation import Invocation


def add(invocation: Invocation) -> None:
    """Create a user."""
    flags = invocation.flags
    invocation.expect_words(1, "user add command requires user name as its argument")
    name, password = invocation.words[0], ""
    if not flags.on("no-password"):
        password = flags.text("new-user-password")
        if not password:
            user, colon, password = name.partition(":")
            if colon:
                name = user
                if not name:
                    raise bad_args("empty user name is not allowed")
            else:
                password = _read_password(invocation, name)
    request = rpc_pb2.AuthUserAddRequest(
        name=name, password=password, options=auth_pb2.UserAddOptions(no_password=flags.on("no-password"))
    )
    response = invocation.call("Auth/UserAdd", request, rpc_pb2.AuthUserAddResponse)
    invocation.printer().confirm(f"User {readable(name)} created", response)


def delete(invocation: Invocation) -> None:
    """Remove a user."""
    (name,) = invocation.expect_words(1, "user delete command requires user name as its argument")
    request = rpc_pb2.AuthUserDeleteRequest(name=name)
    response = invocation.call("Auth/UserDelete", request, rpc_pb2.AuthUserDeleteResponse)
    invocation.printer().confirm(f"User {readable(name)} deleted", response)


def get(invocation: Invocation) -> None:
    """Show a user's roles."""
    (name,) = invocation.expect_words(1, "user get command requires user name as its argument")
    response = invocation.call("Auth/UserGet", rpc_pb2.AuthUserGetRequest(name=name), rpc_pb2.AuthUserGetResponse)
    if not invocation.flags.on("detail"):
        invocation.printer().user_get(name, response)
        return
    invocation.line(f"User: {name}")
    for role in response.roles:
        invocation.line("")
        request = rpc_pb2.AuthRoleGetRequest(role=role)
        invocation.printer().role_get(role, invocation.call("Auth/RoleGet", request, rpc_pb2.AuthRoleGetResponse))


def list_users(invocation: Invocation) -> None:
    """Print the users."""
    invocation.expect_words(0, "user list command requires no arguments")
    response = invocation.call("Auth/UserList", rpc_pb2.AuthUserListRequest(), rpc_pb2.AuthUserListResponse)
    invocation.printer().user_list(response)


def change_password(invocation: Invocation) -> None:
    """Change a user's password."""
    (name,) = invocation.expect_words(1, "user passwd command requires user name as its argument")
    request = rpc_pb2.AuthUserChangePasswordRequest(name=name, password=_read_password(invocation, name))
    response = invocation.call("Auth/UserChangePassword", request, rpc_pb2.AuthUserChangePasswordResponse)
    invocation.printer().confirm("Password updated", response)


def grant_role(invocation: Invocation) -> None:
    """Grant a role to a user."""
    user, role = invocation.expect_words(2, "user grant command requires user name and role name as its argument")
    request = rpc_pb2.AuthUserGrantRoleRequest(user=user, role=role)
    response = invocation.call("Auth/UserGrantRole", request, rpc_pb2.AuthUserGrantRoleResponse)
    invocation.printer().confirm(f"Role {readable(role)} is granted to user {readable(user)}", response)


def revoke_role(invocation: Invocation) -> None:
    """Revoke a role from a user."""
    user, role = invocation.expect_words(2, "user revoke-role requires user name and role name as its argument")
    request = rpc_pb2.AuthUserRevokeRoleRequest(name=user, role=role)
    response = invocation.call("Auth/UserRevokeRole", request, rpc_pb2.AuthUserRevokeRoleResponse)
    invocation.printer().confirm(f"Role {readable(role)} is revoked from user {readable(user)}", response)


def _read_password(invocation: Invocation, name: str) -> str:
    """Read a password: twice from the terminal, or once from standard input with ``--interactive=false``."""
    if not invocation.flags.on("interactive"):
        words = read_line(invocation.stdin).split()
        return words[0].decode("utf-8", "surrogateescape") if words else ""

    password = invocation.ask_password(f"Password of {name}: ")
    if not password:
        raise bad_args("empty password")
    if invocation.ask_password(f"Type password of {name} again for confirmation: ") != password:
        raise bad_args("given passwords are different")
    return password
