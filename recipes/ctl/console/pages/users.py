"""Pages for users, roles and permissions."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import cast

from kvserver.errors import Code
from kvserver.proto.conventions import EVERY_KEY, prefix_end
from recipes._runtime.error_classification import AUTH_DISABLED_TEXT
from recipes.client.auth import Access, Permission
from recipes.ctl.console.confirmation import ask
from recipes.ctl.console.formatting import visible
from recipes.ctl.console.request_context import Done, Page, RequestContext
from recipes.ctl.console.urls import RequestError
from recipes.ctl.inventory.reading.access import certificate_user, own_user
from recipes.errors import ClientError

ROOT = "root"
"""The superuser role."""


@dataclass(frozen=True, slots=True)
class Role:
    """A role with its permissions."""

    name: str
    permissions: tuple[Permission, ...]


def describe(permission: Permission) -> str:
    """Describe a permission in words.

    >>> describe(Permission("readwrite", b"app/", b"app0")), describe(Permission("read", b"a"))
    ('read and write everything that begins with app/', 'read the key a')
    >>> describe(Permission("write", b"a", b"c")), describe(Permission("read", bytes(1), bytes(1)))
    ('write the keys from a up to c', 'read every key')
    """
    doing = {"read": "read", "write": "write", "readwrite": "read and write"}[permission.access]
    key, end = permission.key, permission.range_end
    if not end:
        return f"{doing} the key {visible(key)}"
    if end == EVERY_KEY:
        return f"{doing} every key" + ("" if key in (b"", EVERY_KEY) else f" from {visible(key)} on")
    if end == prefix_end(key):
        return f"{doing} everything that begins with {visible(key)}"
    return f"{doing} the keys from {visible(key)} up to {visible(end)}"


def allows(permission: Permission, key: bytes, access: Access) -> bool:
    """Return whether a permission grants read or write access to a key.

    >>> [allows(Permission("read", b"a", b"b"), key, "read") for key in (b"a", b"ab", b"b")]
    [True, True, False]
    """
    if access not in permission.access:
        return False
    if not permission.range_end:
        return key == permission.key
    return permission.key <= key and (permission.range_end == EVERY_KEY or key < permission.range_end)


async def show(ctx: RequestContext) -> Page:
    """Show all users and roles, or one user's permissions. Non-admin users see only their own."""
    auth = ctx.kv.auth
    name = ctx.query.text("user")
    if name:
        roles = await _roles(ctx, await auth.roles_of(name))
        return _user_page(ctx, name, roles)
    try:
        names, role_names = await asyncio.gather(auth.users(), auth.roles())
    except ClientError as error:
        if error.code != Code.PERMISSION_DENIED or (user := await own_user(ctx.kv)) is None:
            raise
        return _user_page(ctx, user.name, await _roles(ctx, user.roles))
    roles_of = dict(zip(names, await asyncio.gather(*map(auth.roles_of, names)), strict=True))
    details = {
        "users": roles_of,
        "roles": await _roles(ctx, role_names),
        "is_on": await auth.enabled(),
        "describe": describe,
        "has_root": ROOT in roles_of.get(ROOT, ()),
    }
    return Page("users.html", "Users", details)


async def _roles(ctx: RequestContext, names: Sequence[str]) -> list[Role]:
    async def read(name: str) -> Role:
        # Do not query the role "root": it needs no permissions, and a user can have it although it was never created.
        return Role(name, () if name == ROOT else await ctx.kv.auth.permissions(name))

    return await asyncio.gather(*map(read, names))


def _user_page(ctx: RequestContext, name: str, roles: Sequence[Role]) -> Page:
    key, answer = ctx.query.raw("key"), []
    for access in ("read", "write") if key else ():
        reason = next(
            (
                role.name
                for role in roles
                if role.name == ROOT or any(allows(one, key, access) for one in role.permissions)
            ),
            None,
        )
        answer.append((access, reason))
    details = {"user": name, "roles": roles, "describe": describe, "key": key, "answer": answer}
    return Page("user.html", visible(name), details)


async def change(ctx: RequestContext) -> Page | Done:
    """Dispatch the form's action."""
    step = _STEPS.get(ctx.form.text("do"))
    if step is None:
        raise RequestError("Missing or unknown action.")
    return await step(ctx)


def _needed(ctx: RequestContext, field: str, what: str) -> str:
    """Return a required form field, or raise ``RequestError`` if it is blank.

    Spaces are not stripped, because they can be part of a password or of an existing name.
    """
    text = ctx.form.text(field)
    if not text.strip(" "):
        raise RequestError(f"Enter {what}.")
    return text


async def _add_user(ctx: RequestContext) -> Page | Done:
    name = _needed(ctx, "user", "a user name").strip(" ")
    password = ctx.form.text("password") or None
    # Require a password for root when the user is created, unless the console connects with root's certificate. The
    # check cannot wait until authentication is enabled, because the cluster does not reveal whether a user has a
    # password.
    if name == ROOT and password is None and certificate_user(ctx.kv) != ROOT:
        raise RequestError(
            "Enter a password for root. Without one, nobody could sign in as root once authentication is enabled. "
            "If root has a client certificate, start the console with it."
        )
    await ctx.kv.auth.add_user(name, password)
    role = ctx.form.text("role")
    if role:
        await ctx.kv.auth.grant_role(name, role)
    return Done(f"Added the user {visible(name)}.", ctx.link("/users"))


async def _delete_user(ctx: RequestContext) -> Page | Done:
    name = _needed(ctx, "user", "the user's name")
    text = "Clients that authenticate as this user will be rejected."
    question = ask(ctx, f"Delete the user {visible(name)}?", text, button="Delete", name=name)
    if question is not None:
        return question
    await ctx.kv.auth.delete_user(name)
    return Done(f"Deleted the user {visible(name)}.", ctx.link("/users"))


async def _password(ctx: RequestContext) -> Page | Done:
    name = _needed(ctx, "user", "the user's name")
    await ctx.kv.auth.change_password(name, _needed(ctx, "password", "a new password"))
    return Done(f"Changed the password of {visible(name)}.", ctx.link("/users", user=name))


async def _give_role(ctx: RequestContext) -> Page | Done:
    name, role = _needed(ctx, "user", "the user's name"), _needed(ctx, "role", "a role")
    await ctx.kv.auth.grant_role(name, role)
    return Done(f"Granted the role {visible(role)} to {visible(name)}.", ctx.link("/users", user=name))


async def _take_role(ctx: RequestContext) -> Page | Done:
    name, role = _needed(ctx, "user", "the user's name"), _needed(ctx, "role", "a role")
    text = "The user loses every permission that only this role granted."
    if question := ask(ctx, f"Revoke the role {visible(role)} from {visible(name)}?", text, button="Revoke role"):
        return question
    await ctx.kv.auth.revoke_role(name, role)
    return Done(f"Revoked the role {visible(role)} from {visible(name)}.", ctx.link("/users", user=name))


async def _add_role(ctx: RequestContext) -> Page | Done:
    role = _needed(ctx, "role", "a role name").strip(" ")
    await ctx.kv.auth.add_role(role)
    return Done(f"Added the role {visible(role)}. Now grant it permissions.", ctx.link("/users"))


async def _delete_role(ctx: RequestContext) -> Page | Done:
    role = _needed(ctx, "role", "the role's name")
    text = "Its users lose every permission that only this role granted."
    question = ask(ctx, f"Delete the role {visible(role)}?", text, button="Delete", name=role)
    if question is not None:
        return question
    await ctx.kv.auth.delete_role(role)
    return Done(f"Deleted the role {visible(role)}.", ctx.link("/users"))


async def _allow(ctx: RequestContext) -> Page | Done:
    role, access = _needed(ctx, "role", "a role"), ctx.form.text("access")
    if access not in ("read", "write", "readwrite"):
        raise RequestError("Choose read access, write access or both.")
    keys = ctx.form.raw("keys")
    if not keys:
        question = ask(
            ctx,
            f"Let the role {visible(role)} {describe(Permission(cast('Access', access), EVERY_KEY, EVERY_KEY))}?",
            "The field Keys is empty, so the permission covers all keys of all applications.",
            button="Grant all keys",
        )
        if question is not None:
            return question
    whole = "whole" in ctx.form or not keys
    text = f"Granted the permission to the role {visible(role)}."
    # A role has one permission for each range, which a grant replaces. So include the access that the role has already.
    span = (keys or EVERY_KEY, prefix_end(keys) if whole else b"")
    for one in await ctx.kv.auth.permissions(role):
        if (one.key or EVERY_KEY, one.range_end) == span and one.access != access:
            access = "readwrite"
            text += f" It may now {describe(Permission('readwrite', *span))}."
    await ctx.kv.auth.grant_permission(role, cast("Access", access), keys, prefix=whole)
    return Done(text, ctx.link("/users"))


async def _forbid(ctx: RequestContext) -> Page | Done:
    role, key, end = _needed(ctx, "role", "a role"), ctx.form.raw("key"), ctx.form.raw("end")
    granted = [one for one in await ctx.kv.auth.permissions(role) if (one.key, one.range_end) == (key, end)]
    if not granted:
        raise RequestError(f"The role {visible(role)} no longer has this permission.", 409)
    question = ask(
        ctx,
        f"Revoke a permission from the role {visible(role)}?",
        f"This role will no longer let its users {describe(granted[0])}.",
        button="Revoke",
        seen=granted[0].access,
    )
    if question is not None:
        return question
    await ctx.kv.auth.revoke_permission(role, key, range_end=end or None)
    return Done(f"Revoked the permission from the role {visible(role)}.", ctx.link("/users"))


async def _enable(ctx: RequestContext) -> Page | Done:
    question = ask(
        ctx,
        "Enable authentication?",
        "Every client must then authenticate with a user name and password. Other clients are rejected "
        "immediately. You will have to sign in here too, so make sure that you have root's password or certificate.",
        button="Enable authentication",
        name="users",
    )
    if question is not None:
        return question
    try:
        await ctx.kv.auth.enable()
    except ClientError as error:
        if error.code != Code.FAILED_PRECONDITION:
            raise
        raise RequestError("First create a user root with the role root.", 409) from None
    await ctx.monitor.refresh()
    return Done("Authentication is enabled.", ctx.link("/users"))


async def _disable(ctx: RequestContext) -> Page | Done:
    text = "Anyone who can reach the cluster will be able to read and write every key."
    question = ask(ctx, "Disable authentication?", text, button="Disable authentication", name="everybody")
    if question is not None:
        return question
    try:
        await ctx.kv.auth.disable()
    except ClientError as error:
        if error.message != AUTH_DISABLED_TEXT:
            raise
    await ctx.monitor.refresh()
    return Done("Authentication is disabled.", ctx.link("/users"))


_STEPS: dict[str, Callable[[RequestContext], Awaitable[Page | Done]]] = {
    "add user": _add_user,
    "delete user": _delete_user,
    "password": _password,
    "give role": _give_role,
    "take role": _take_role,
    "add role": _add_role,
    "delete role": _delete_role,
    "allow": _allow,
    "forbid": _forbid,
    "enable": _enable,
    "disable": _disable,
}
