"""Users, roles, and what each may do, with the reason."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import cast

from kvserver.errors import Code
from kvserver.proto.conventions import EVERY_KEY, prefix_end
from recipes._base.error_classification import AUTH_DISABLED_TEXT
from recipes.client.auth import Access, Permission
from recipes.console.confirmation import ask
from recipes.console.formatting import readable
from recipes.console.request_context import Done, Page, Visit
from recipes.console.urls import RequestError
from recipes.errors import ClientError

ROOT = "root"
"""The role that may do everything."""


@dataclass(frozen=True, slots=True)
class Role:
    """A role with its permissions."""

    name: str
    permissions: tuple[Permission, ...]


def describe(permission: Permission) -> str:
    """Return what a permission allows, in words.

    >>> describe(Permission("readwrite", b"app/", b"app0")), describe(Permission("read", b"a"))
    ('read and write everything that begins with app/', 'read the key a')
    >>> describe(Permission("write", b"a", b"c")), describe(Permission("read", bytes(1), bytes(1)))
    ('write the keys from a up to c', 'read every key')
    """
    doing = {"read": "read", "write": "write", "readwrite": "read and write"}[permission.access]
    key, end = permission.key, permission.range_end
    if not end:
        return f"{doing} the key {readable(key)}"
    if end == EVERY_KEY:
        return f"{doing} every key" + ("" if key in (b"", EVERY_KEY) else f" from {readable(key)} on")
    if end == prefix_end(key):
        return f"{doing} everything that begins with {readable(key)}"
    return f"{doing} the keys from {readable(key)} up to {readable(end)}"


def allows(permission: Permission, key: bytes, access: Access) -> bool:
    """Return whether a permission allows to read or write a key.

    >>> [allows(Permission("read", b"a", b"b"), key, "read") for key in (b"a", b"ab", b"b")]
    [True, True, False]
    """
    if access not in permission.access:
        return False
    if not permission.range_end:
        return key == permission.key
    return permission.key <= key and (permission.range_end == EVERY_KEY or key < permission.range_end)


async def show(visit: Visit) -> Page:
    """Show all users and roles, or one user's rights; somebody who may not see them all sees their own."""
    auth = visit.kv.auth
    name = visit.query.text("user")
    if name:
        roles = await _roles(visit, await auth.roles_of(name))
        return _user_page(visit, name, roles)
    try:
        names, role_names = await asyncio.gather(auth.users(), auth.roles())
    except ClientError as error:
        if error.code != Code.PERMISSION_DENIED or not visit.visitor.user:
            raise
        return _user_page(visit, visit.visitor.user, await _roles(visit, await auth.roles_of(visit.visitor.user)))
    roles_of = dict(zip(names, await asyncio.gather(*map(auth.roles_of, names)), strict=True))
    details = {
        "users": roles_of,
        "roles": await _roles(visit, role_names),
        "is_on": await auth.enabled(),
        "describe": describe,
        "has_root": ROOT in roles_of.get(ROOT, ()),
    }
    return Page("users.html", "Users", details)


async def _roles(visit: Visit, names: Sequence[str]) -> list[Role]:
    permissions = await asyncio.gather(*map(visit.kv.auth.permissions, names))
    return [Role(name, found) for name, found in zip(names, permissions, strict=True)]


async def own_permissions(visit: Visit) -> list[Permission]:
    """Return what the visitor may do; nothing for those who did not sign in."""
    if not visit.visitor.user:
        return []
    roles = await _roles(visit, await visit.kv.auth.roles_of(visit.visitor.user))
    return [permission for role in roles for permission in role.permissions]


def _user_page(visit: Visit, name: str, roles: Sequence[Role]) -> Page:
    key, answer = visit.query.raw("key"), []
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
    return Page("user.html", readable(name), details)


async def change(visit: Visit) -> Page | Done:
    """Do what the form asks for."""
    step = _STEPS.get(visit.form.text("do"))
    if step is None:
        raise RequestError("Nothing says what is to be done.")
    return await step(visit)


def _needed(visit: Visit, field: str, what: str) -> str:
    text = visit.form.text(field).strip()
    if not text:
        raise RequestError(f"Give {what}.")
    return text


async def _add_user(visit: Visit) -> Page | Done:
    name = _needed(visit, "user", "the user a name")
    await visit.kv.auth.add_user(name, visit.form.text("password") or None)
    role = visit.form.text("role")
    if role:
        await visit.kv.auth.grant_role(name, role)
    return Done(f"{readable(name)} is added.", visit.link("/users"))


async def _delete_user(visit: Visit) -> Page | Done:
    name = _needed(visit, "user", "the user's name")
    text = "Programs that sign in with this name are refused from now on."
    question = ask(visit, f"Delete the user {readable(name)}?", text, button="Delete", name=name)
    if question is not None:
        return question
    await visit.kv.auth.delete_user(name)
    return Done(f"{readable(name)} is deleted.", visit.link("/users"))


async def _password(visit: Visit) -> Page | Done:
    name = _needed(visit, "user", "the user's name")
    await visit.kv.auth.change_password(name, _needed(visit, "password", "a new password"))
    return Done(f"{readable(name)} has a new password.", visit.link("/users", user=name))


async def _give_role(visit: Visit) -> Page | Done:
    name, role = _needed(visit, "user", "the user's name"), _needed(visit, "role", "a role")
    await visit.kv.auth.grant_role(name, role)
    return Done(f"{readable(name)} has the role {readable(role)}.", visit.link("/users", user=name))


async def _take_role(visit: Visit) -> Page | Done:
    name, role = _needed(visit, "user", "the user's name"), _needed(visit, "role", "a role")
    await visit.kv.auth.revoke_role(name, role)
    return Done(f"{readable(name)} has no longer the role {readable(role)}.", visit.link("/users", user=name))


async def _add_role(visit: Visit) -> Page | Done:
    role = _needed(visit, "role", "the role a name")
    await visit.kv.auth.add_role(role)
    return Done(f"The role {readable(role)} is added. Say now what it may do.", visit.link("/users"))


async def _delete_role(visit: Visit) -> Page | Done:
    role = _needed(visit, "role", "the role's name")
    text = "Everybody who has it loses what only this role allowed."
    question = ask(visit, f"Delete the role {readable(role)}?", text, button="Delete", name=role)
    if question is not None:
        return question
    await visit.kv.auth.delete_role(role)
    return Done(f"The role {readable(role)} is deleted.", visit.link("/users"))


async def _allow(visit: Visit) -> Page | Done:
    role, access = _needed(visit, "role", "a role"), visit.form.text("access")
    if access not in ("read", "write", "readwrite"):
        raise RequestError("Say whether the role may read, write, or both.")
    keys = visit.form.raw("keys")
    whole = "whole" in visit.form or not keys
    await visit.kv.auth.grant_permission(role, cast("Access", access), keys, prefix=whole)
    return Done(f"The role {readable(role)} may do that now.", visit.link("/users"))


async def _forbid(visit: Visit) -> Page | Done:
    role, key, end = _needed(visit, "role", "a role"), visit.form.raw("key"), visit.form.raw("end")
    await visit.kv.auth.revoke_permission(role, key, range_end=end or None)
    return Done(f"The role {readable(role)} may no longer do that.", visit.link("/users"))


async def _enable(visit: Visit) -> Page | Done:
    question = ask(
        visit,
        "Let in only users from now on?",
        "Every program has to sign in with a name and a password. Those that do not are refused at once. "
        "You will have to sign in here too.",
        button="Let in only users",
        name="users",
    )
    if question is not None:
        return question
    try:
        await visit.kv.auth.enable()
    except ClientError as error:
        if error.code != Code.FAILED_PRECONDITION:
            raise
        raise RequestError("First there has to be a user root with the role root.", 409) from None
    return Done("Only users are let in now.", visit.link("/users"))


async def _disable(visit: Visit) -> Page | Done:
    text = "Everybody who reaches the cluster may read and write everything."
    question = ask(visit, "Let everybody in?", text, button="Let everybody in", name="everybody")
    if question is not None:
        return question
    try:
        await visit.kv.auth.disable()
    except ClientError as error:
        if error.message != AUTH_DISABLED_TEXT:
            raise
    return Done("Everybody is let in now.", visit.link("/users"))


_STEPS: dict[str, Callable[[Visit], Awaitable[Page | Done]]] = {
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
