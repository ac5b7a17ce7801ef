"""Users whose rights change all the time, and the demand that no call passes without its right.

A governor enables authentication soon after the start, and then grants and revokes. A citizen reads and writes below
``city/`` as the user of its name; everybody else is root from then on.

The first member that applies a change says when it was made. So the run has the true rights at any time, and
:func:`check_rights` judges by them with rules of its own: none of the node's code has a part in that.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from google.protobuf.message import Message

from kvserver import errors
from kvserver.auth.store import AuthStore
from kvserver.auth.tokens import digest_of
from kvserver.errors import KvError
from kvserver.node.core.transport import Done
from kvserver.node.service import NodeService
from kvserver.proto import auth_pb2, rpc_pb2
from tests.campaigns.faults.checker import Call, Compare, Delete, Get, HistoryError, Put, Request
from tests.campaigns.sim.clients import History, token_of

CITY = [b"city/%d" % number for number in range(4)]
RANGES = [(b"city/", b"city0"), (b"city/0", b"city/2"), (b"city/1", b"")]

Need = tuple[str, bytes, bytes]
"""``read`` or ``write``, and a range."""


@dataclass(frozen=True, slots=True)
class Rights:
    """What users may do from a time on."""

    since: float
    enabled: bool
    granted: dict[str, list[Need]]

    def permit(self, user: str, needs: Sequence[Need]) -> bool:
        """Return whether a user may do something: each part of it, by one grant."""
        granted = self.granted.get(user, [])
        return not self.enabled or all(any(_covers(grant, need) for grant in granted) for need in needs)


def _covers(grant: Need, need: Need) -> bool:
    kind, key, end = need
    return grant[0] == kind and grant[1] <= key and (end or key + b"\0") <= (grant[2] or grant[1] + b"\0")


def needs_of(request: Request) -> list[Need]:
    """Return what a request needs, whichever branch is taken."""
    needs: list[Need] = [("read", compare.key, b"") for compare in request.compares]
    for operation in (*request.success, *request.failure):
        if isinstance(operation, Get):
            needs.append(("read", operation.key, operation.end))
        elif isinstance(operation, Put):
            needs.append(("write", operation.key, b""))
        elif isinstance(operation, Delete):
            needs.append(("write", operation.key, operation.end))
    return needs


class Registry:
    """The true rights, as the first member that applies a change has them."""

    def __init__(self, history: History) -> None:
        self._world = history.world
        self._revision = 1
        self.rights = [Rights(0.0, False, {})]

    def learn(self, auth: AuthStore) -> None:
        """Look at a member whose users or roles have changed."""
        state = auth.dump()
        if (state.revision, state.enabled) <= (self._revision, self.rights[-1].enabled):
            return
        self._revision = state.revision
        roles: dict[str, list[Need]] = {}
        for role in state.roles:
            roles[role.name.decode()] = [
                (kind, one.key, one.range_end)
                for one in role.keyPermission
                for kind, excluded in (("read", auth_pb2.Permission.WRITE), ("write", auth_pb2.Permission.READ))
                if one.permType != excluded
            ]
        granted = {
            user.name.decode(): [need for role in user.roles for need in roles.get(role, [])] for user in state.users
        }
        self.rights.append(Rights(self._world.now, state.enabled, granted))


class Governor:
    """One who enables authentication, and changes the rights of the citizens."""

    def __init__(self, history: History, citizens: Sequence[str]) -> None:
        self._history = history
        self._world = history.world
        self._citizens = citizens
        self._stopped = False
        steps: list[tuple[str, Message]] = [
            ("UserAdd", rpc_pb2.AuthUserAddRequest(name="root", hashedPassword="root's")),
            ("UserGrantRole", rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root")),
        ]
        for user in citizens:
            steps += [
                ("UserAdd", rpc_pb2.AuthUserAddRequest(name=user, hashedPassword=f"{user}'s")),
                ("RoleAdd", rpc_pb2.AuthRoleAddRequest(name=user)),
                ("UserGrantRole", rpc_pb2.AuthUserGrantRoleRequest(user=user, role=user)),
            ]
        steps.append(("AuthEnable", rpc_pb2.AuthEnableRequest()))
        self._world.after(2.0, partial(self._found, steps, ["root", *citizens]))

    def stop(self) -> None:
        """Stop changing permissions."""
        self._stopped = True

    def _found(self, steps: list[tuple[str, Message]], users: list[str]) -> None:
        """Make the users, enable authentication, and log everybody in; each step until it is done."""
        if not steps and not users:
            self._govern()
            return

        def outcome(result: Any) -> None:
            done = not isinstance(result, KvError) or isinstance(
                result, (errors.UserExistsError, errors.RoleExistsError)
            )
            if steps and isinstance(result, (errors.UserEmptyError, errors.InvalidAuthTokenError)):
                # Authentication is already enabled, so an earlier attempt succeeded although its response was lost.
                done = True
            if done:
                (steps or users).pop(0)
            self._world.after(0.0 if done else 0.3, partial(self._found, steps, users))

        if steps:
            self._change(*steps[0], outcome)
        else:
            digest = digest_of(token_of(users[0]))

            def log_in(service: NodeService, done: Done) -> None:
                service.log_in(users[0], digest, service._machine.auth.revision, done)

            self._history.lines.ask(self._history.lines.any_host(), log_in, outcome)

    def _change(self, name: str, request: Message, outcome: Any) -> None:
        lines = self._history.lines
        host = lines.any_host()

        def change(service: NodeService, done: Done) -> None:
            service.change_auth(name, request, done)

        lines.ask(
            host, lambda service, done: lines.admit(service, f"Auth/{name}", request, "root", change, done), outcome
        )

    def _govern(self) -> None:
        if self._stopped:
            return
        rng = self._world.rng
        role, (key, end) = rng.choice(self._citizens), rng.choice(RANGES)
        permission = auth_pb2.Permission(permType=rng.choice((0, 1, 2, 2)), key=key, range_end=end)

        def outcome(result: Any) -> None:
            self._world.note("rights", type(result).__name__)
            self._world.after(rng.uniform(0.1, 1.5), self._govern)

        if rng.random() < 0.5:
            self._change(
                "RoleGrantPermission", rpc_pb2.AuthRoleGrantPermissionRequest(name=role, perm=permission), outcome
            )
        else:
            request = rpc_pb2.AuthRoleRevokePermissionRequest(role=role, key=key, range_end=end)
            self._change("RoleRevokePermission", request, outcome)


class Citizen:
    """One who reads and writes as a user, and tries more than it may."""

    def __init__(self, name: str, history: History) -> None:
        self.name = name
        self._history = history
        self._world = history.world
        self._number = 0
        self._stopped = False
        self._next(None)

    def stop(self) -> None:
        """Make no more calls."""
        self._stopped = True

    def _next(self, call: Call | None) -> None:
        if not self._stopped:
            self._world.after(self._world.rng.uniform(0, 0.3), self._act)

    def _act(self) -> None:
        rng = self._world.rng
        self._number += 1
        key, other = rng.sample(CITY, 2)
        put = Put(key, b"%s %d" % (self.name.encode(), self._number))
        request = rng.choice(
            (
                Request((put,)),
                Request((Get(key),)),
                Request((Get(b"city/", b"city0"),)),
                Request((Get(key), Get(other))),
                Request((put,), (Compare(other, "version", 1),), (Get(other),)),
            )
        )
        self._history.make(self.name, request, self._next)


def check_rights(rights: Sequence[Rights], history: History, citizens: Sequence[str]) -> None:
    """Demand that each call of a citizen was treated as its rights were at some time while it was under way.

    Raises:
        HistoryError: one passed without its right, or was refused though it had it.
    """
    until = [*(one.since for one in rights[1:]), float("inf")]

    def under_way(call: Call, ended: float) -> list[bool]:
        needs = needs_of(call.request)
        return [
            one.permit(call.client, needs)
            for one, end in zip(rights, until, strict=True)
            if one.since <= ended and call.began <= end
        ]

    for call in history.calls:
        if call.client in citizens and call.answer is not None and not any(under_way(call, call.ended)):
            raise HistoryError(f"{call} passed, and {call.client} had no right to it")
    for call, ended in history.denied:
        if all(under_way(call, ended)):
            raise HistoryError(f"{call} was refused, and {call.client} had the right to it")
