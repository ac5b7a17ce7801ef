"""Users, roles and permissions on both servers: by etcdctl, by gRPC and through the gateway."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvserver.proto import auth_pb2 as ab
from kvserver.proto import rpc_pb2 as pb
from tests.compatibility.differential.calls import unary
from tests.compatibility.differential.gateway_steps import b64, post
from tests.compatibility.differential.harness import Outcome, Pair, Scenario, Side, Step, cases, ctl
from tests.kvserver.api.jwt_keys import keys
from tests.support.etcd import GenuineEtcd, newest
from tests.support.processes import NodeProcess

pytestmark = pytest.mark.slow

AUTH = "etcdserverpb.Auth"

MANAGING = Scenario(
    "users and roles, prepared by etcdctl",
    [
        ctl("user add root:secret"),
        ctl("user add root:again"),
        ctl("user add ann --new-user-password=pw"),
        ctl("user add bob --interactive=false", stdin="pw\n"),
        ctl("user add cert --no-password"),
        ctl("user add :pw"),
        ctl("user add mute:", stdin=""),
        ctl("user list"),
        ctl("user list -w json"),
        ctl("user list -w fields"),
        ctl("user get ann"),
        ctl("user get nosuch"),
        ctl("user grant-role ann app"),
        ctl("role add app"),
        ctl("role add app", name="role add app again"),
        ctl("role list"),
        ctl("role get app"),
        ctl("role get nosuch"),
        ctl("role grant-permission app read config"),
        ctl("role grant-permission app write log/ --prefix"),
        ctl("role grant-permission app readwrite a m"),
        ctl("role grant-permission app readwrite z --from-key"),
        ctl("role grant-permission app read '' --prefix"),
        ctl("role grant-permission app read b a"),
        ctl("role grant-permission app read a m", name="the same range, another kind"),
        ctl("role grant-permission nosuch read a"),
        ctl("role grant-permission app all a"),
        ctl("role get app", name="role get app with permissions"),
        ctl("role get app -w json"),
        ctl("role get app -w fields"),
        ctl("role get app -w protobuf", proto=pb.AuthRoleGetResponse),
        ctl("role revoke-permission app config"),
        ctl("role revoke-permission app config", name="revoke again"),
        ctl("role revoke-permission app log/ --prefix"),
        ctl("role revoke-permission app z --from-key"),
        ctl("role revoke-permission nosuch a"),
        ctl("user grant-role ann app", name="user grant-role ann app that exists"),
        ctl("user grant-role ann app", name="user grant-role ann app again"),
        ctl("user grant-role nosuch app"),
        ctl("user get ann --detail"),
        ctl("user get ann -w json"),
        ctl("user revoke-role ann app"),
        ctl("user revoke-role ann app", name="user revoke-role again"),
        ctl("user revoke-role nosuch app"),
        ctl("user passwd ann --interactive=false", stdin="other\n"),
        ctl("user passwd nosuch --interactive=false", stdin="other\n"),
        ctl("user grant-role bob app"),
        ctl("role delete app"),
        ctl("role delete app", name="role delete again"),
        ctl("user get bob"),
        ctl("auth disable"),
        ctl("user delete nosuch"),
        *(ctl(f"user delete {name}") for name in ("root", "ann", "bob", "cert")),
        ctl("user list", name="no user is left"),
    ],
)


def auth(method: str, request: object, response: type, name: str = "") -> Step:
    """Call the Auth service by gRPC."""
    return unary(name or f"{method} {request}".strip(), f"{AUTH}/{method}", request, response)  # type: ignore[arg-type]


def permission(kind: int, key: bytes, end: bytes = b"") -> ab.Permission:
    return ab.Permission(permType=kind, key=key, range_end=end)  # type: ignore[arg-type]


CALLS = Scenario(
    "users and roles by gRPC",
    [
        auth("UserAdd", pb.AuthUserAddRequest(), pb.AuthUserAddResponse),
        auth("UserAdd", pb.AuthUserAddRequest(name="long", password="x" * 72), pb.AuthUserAddResponse),
        auth("UserAdd", pb.AuthUserAddRequest(name="longer", password="x" * 73), pb.AuthUserAddResponse),
        auth("UserAdd", pb.AuthUserAddRequest(name="a b\n\u00e9"), pb.AuthUserAddResponse),
        auth("UserChangePassword", pb.AuthUserChangePasswordRequest(name="long"), pb.AuthUserChangePasswordResponse),
        auth(
            "UserChangePassword",
            pb.AuthUserChangePasswordRequest(name="nosuch", password="x" * 73),
            pb.AuthUserChangePasswordResponse,
        ),
        auth("UserList", pb.AuthUserListRequest(), pb.AuthUserListResponse),
        auth("UserGet", pb.AuthUserGetRequest(), pb.AuthUserGetResponse),
        auth("UserDelete", pb.AuthUserDeleteRequest(), pb.AuthUserDeleteResponse),
        auth("UserGrantRole", pb.AuthUserGrantRoleRequest(user="long", role="root"), pb.AuthUserGrantRoleResponse),
        auth("UserGrantRole", pb.AuthUserGrantRoleRequest(user="long"), pb.AuthUserGrantRoleResponse),
        auth("UserGet", pb.AuthUserGetRequest(name="long"), pb.AuthUserGetResponse),
        auth("RoleAdd", pb.AuthRoleAddRequest(), pb.AuthRoleAddResponse),
        auth("RoleAdd", pb.AuthRoleAddRequest(name="r"), pb.AuthRoleAddResponse),
        auth("RoleAdd", pb.AuthRoleAddRequest(name="root"), pb.AuthRoleAddResponse),
        auth("RoleGet", pb.AuthRoleGetRequest(role="root"), pb.AuthRoleGetResponse),
        auth("RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(), pb.AuthRoleGrantPermissionResponse),
        auth("RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name="r"), pb.AuthRoleGrantPermissionResponse),
        *(
            auth(
                "RoleGrantPermission",
                pb.AuthRoleGrantPermissionRequest(name="r", perm=permission(kind, key, end)),
                pb.AuthRoleGrantPermissionResponse,
            )
            for kind, key, end in [
                (0, b"", b""),
                (0, b"", b"\0"),
                (0, b"\0", b"\0"),
                (2, b"b", b"b"),
                (2, b"b", b"b\0"),
                (2, b"b", b""),
                (1, b"a\xff", b"b"),
                (7, b"odd", b""),
            ]
        ),
        auth("RoleGet", pb.AuthRoleGetRequest(role="r"), pb.AuthRoleGetResponse),
        auth(
            "RoleRevokePermission",
            pb.AuthRoleRevokePermissionRequest(role="r", key=b"b", range_end=b"c"),
            pb.AuthRoleRevokePermissionResponse,
        ),
        auth("RoleDelete", pb.AuthRoleDeleteRequest(), pb.AuthRoleDeleteResponse),
        auth("RoleList", pb.AuthRoleListRequest(), pb.AuthRoleListResponse),
        auth("Authenticate", pb.AuthenticateRequest(name="long", password="x" * 72), pb.AuthenticateResponse),
        auth("AuthDisable", pb.AuthDisableRequest(), pb.AuthDisableResponse),
        *(auth("RoleDelete", pb.AuthRoleDeleteRequest(role=one), pb.AuthRoleDeleteResponse) for one in ("r", "root")),
        *(
            auth("UserDelete", pb.AuthUserDeleteRequest(name=one), pb.AuthUserDeleteResponse)
            for one in ("long", "a b\n\u00e9")
        ),
    ],
)

GATEWAY = Scenario(
    "users and roles through the gateway",
    [
        post("/v3/auth/user/add", {"name": "ann", "password": "pw"}),
        post("/v3/auth/user/add", {"name": "cert", "options": {"no_password": True}}),
        post("/v3/auth/user/list", {}),
        post("/v3/auth/user/changepw", {"name": "ann", "password": "other"}),
        post("/v3/auth/role/add", {"name": "app"}),
        post("/v3/auth/role/grant", {"name": "app", "perm": {"permType": "READWRITE", "key": b64("a")}}),
        post("/v3/auth/role/grant", {"name": "app", "perm": {"permType": 1, "key": b64("b"), "range_end": b64("c")}}),
        post("/v3/auth/role/get", {"role": "app"}),
        post("/v3/auth/role/revoke", {"role": "app", "key": b64("a")}),
        post("/v3/auth/role/list", {}),
        post("/v3/auth/user/grant", {"user": "ann", "role": "app"}),
        post("/v3/auth/user/get", {"name": "ann"}),
        post("/v3/auth/user/revoke", {"name": "ann", "role": "app"}),
        post("/v3/auth/authenticate", {"name": "ann", "password": "other"}),
        post("/v3/auth/role/delete", {"role": "app"}),
        post("/v3/auth/user/delete", {"name": "ann"}),
        post("/v3/auth/user/delete", {"name": "cert"}),
        post("/v3/auth/user/delete", {"name": "nosuch"}),
    ],
)


ROOT, ANN, BOB = "--user root:secret", "--user ann:pw", "--user bob:pw"

PREPARE = [
    ctl("user add root:secret"),
    ctl("user add ann:pw"),
    ctl("user add bob:pw"),
    ctl("role add app"),
    ctl("role grant-permission app readwrite app/ --prefix"),
    ctl("role grant-permission app read shared"),
    ctl("user grant-role ann app"),
    ctl("put shared 1"),
    ctl("put other 1"),
    ctl("auth enable"),
]
"""Ann may write below ``app/`` and read ``shared``; bob may do nothing."""

TIDY = [
    ctl(f"auth disable {ROOT}"),
    *(ctl(f"user delete {name}") for name in ("root", "ann", "bob")),
    ctl("role delete app"),
    ctl("role delete root"),
]

GUARDED = Scenario(
    "authentication by etcdctl",
    [
        *PREPARE,
        ctl("auth status"),
        ctl("auth enable", name="enable again, as nobody"),
        ctl(f"auth enable {ROOT}", name="enable again"),
        ctl("get shared"),
        ctl("put shared 2"),
        ctl("del shared"),
        ctl(f"get shared {ANN}"),
        ctl(f"get other {ANN}"),
        ctl(f"put shared 2 {ANN}"),
        ctl(f"put app/1 1 {ANN}"),
        ctl(f"put app/1 2 --prev-kv {ANN}"),
        ctl(f"get app/ --prefix {ANN}"),
        ctl(f"get app --prefix {ANN}"),
        ctl(f"get app/ --from-key {ANN}"),
        ctl(f"get app/1 --rev 1 {ANN}"),
        ctl(f"del app/1 {ANN}"),
        ctl(f"del app/ --from-key {ANN}"),
        ctl(f"get app/ --prefix {BOB}"),
        ctl("get shared --user ann:wrong"),
        ctl("get shared --user nosuch:pw"),
        ctl("get shared --user ann --password pw"),
        ctl(f"txn {ANN}", stdin='value("app/1") = "1"\n\nput app/1 3\n\nget shared\n\n', name="txn inside"),
        ctl(f"txn {ANN}", stdin='value("other") = "1"\n\nput app/1 3\n\n\n', name="txn that compares another key"),
        ctl(f"txn {ANN}", stdin='value("app/1") = "1"\n\nget shared\n\nput other 3\n\n', name="txn with a branch"),
        ctl("txn", stdin='value("app/1") = "1"\n\nget shared\n\n\n', name="nobody's txn"),
        ctl(f"user get ann {ANN}"),
        ctl(f"user get bob {ANN}"),
        ctl(f"role get app {ANN}"),
        ctl(f"role get root {ANN}"),
        ctl(f"role get app {BOB}"),
        ctl(f"user list {ANN}"),
        ctl(f"role list {ANN}"),
        ctl(f"user add eve:pw {ANN}"),
        ctl(f"user passwd ann --interactive=false {ANN}", stdin="new\n"),
        ctl(f"user grant-role ann root {ANN}"),
        ctl(f"role grant-permission app read '' --prefix {ANN}"),
        ctl(f"auth disable {ANN}"),
        ctl("auth disable", name="nobody disables"),
        ctl(f"user delete root {ROOT}"),
        ctl(f"user revoke-role root root {ROOT}"),
        ctl(f"role delete root {ROOT}"),
        ctl(f"lease grant 100 {ANN}", capture={"lease": r"lease (\w+)"}),
        ctl("lease grant 100"),
        ctl("lease list"),
        ctl(f"lease list {BOB}", name="bob lists a lease without keys"),
        ctl(f"put app/leased 1 --lease={{lease}} {ANN}"),
        ctl(f"lease list {BOB}", name="bob lists a lease with a key"),
        ctl(f"lease list {ANN}"),
        ctl(f"lease timetolive {{lease}} {BOB}", hide=(r"remaining\(\d+s\)",)),
        ctl(f"lease timetolive {{lease}} --keys {BOB}", hide=(r"remaining\(\d+s\)",)),
        ctl(f"lease timetolive {{lease}} --keys {ANN}", hide=(r"remaining\(\d+s\)",)),
        ctl("lease timetolive {lease}"),
        ctl(f"lease keep-alive --once {{lease}} {ANN}"),
        ctl(f"lease keep-alive --once {{lease}} {BOB}"),
        ctl("lease keep-alive --once {lease}"),
        ctl(f"lease revoke {{lease}} {BOB}"),
        ctl("lease revoke {lease}"),
        ctl(f"lease revoke {{lease}} {ANN}"),
        ctl(f"lease revoke 77 {BOB}"),
        ctl("member list"),
        ctl(f"member list {BOB}"),
        ctl(f"member add new --peer-urls=http://127.0.0.1:1 {ANN}"),
        ctl(f"member remove 1 {ANN}"),
        ctl(f"member update 1 --peer-urls=http://127.0.0.1:1 {ANN}"),
        ctl(f"member promote 1 {ANN}"),
        ctl("endpoint status"),
        ctl(f"endpoint status {BOB}"),
        ctl("endpoint health"),
        ctl(f"endpoint health {BOB}"),
        ctl(f"endpoint hashkv {ANN}"),
        ctl("alarm list"),
        ctl(f"alarm list {BOB}"),
        ctl(f"alarm disarm {BOB}"),
        ctl(f"defrag {ANN}"),
        ctl(f"compaction 1 {ANN}"),
        ctl("compaction 1"),
        ctl(f"move-leader 1 {ANN}"),
        ctl(f"put app/1 1 {ROOT}"),
        ctl(f"get app/1 {ROOT}"),
        ctl(f"user grant-role bob app {ROOT}"),
        ctl(f"get app/1 {BOB}", name="bob has the role by now"),
        ctl(f"role revoke-permission app app/ --prefix {ROOT}"),
        ctl(f"get app/1 {BOB}", name="the role has lost the permission"),
        ctl(f"user passwd ann --interactive=false {ROOT}", stdin="new\n"),
        ctl(f"get shared {ANN}", name="the old password"),
        ctl("get shared --user ann:new"),
        *TIDY,
        ctl("get shared", name="free again"),
    ],
)


@pytest.fixture(scope="module")
def guarded() -> Iterator[Pair]:
    """Two servers on which authentication may be enabled."""
    quick = ["--bcrypt-cost=4"]
    with GenuineEtcd(release=newest(), args=quick) as genuine, NodeProcess(args=quick) as ours:
        pair = Pair(Side("ours", ours), Side("genuine", genuine))
        yield pair
        pair.close()


@pytest.mark.processes
@pytest.mark.parametrize(("scenario", "step"), cases([GUARDED]))
def test_results_with_auth_enabled_match_the_genuine_server(guarded: Pair, scenario: Scenario, step: Step) -> None:
    ours, genuine = guarded.run(scenario)[step.name]
    assert ours == genuine


@pytest.mark.parametrize(("scenario", "step"), cases([MANAGING, CALLS, GATEWAY]))
def test_user_management_results_match_the_genuine_server(pair: Pair, scenario: Scenario, step: Step) -> None:
    ours, genuine = pair.run(scenario)[step.name]
    assert ours == genuine


@pytest.mark.processes
def test_kvserver_and_the_genuine_server_accept_each_others_jwts(tmp_path: Path) -> None:
    private, _ = keys(tmp_path, "ES256")
    flags = ["--bcrypt-cost=4", f"--auth-token=jwt,priv-key={private},sign-method=ES256,ttl=1m"]
    with GenuineEtcd(release=newest(), args=flags) as genuine, NodeProcess(args=flags) as ours:
        pair = Pair(Side("ours", ours), Side("genuine", genuine))
        sides = pair.ours, pair.genuine

        def prepare(side: Side) -> str:
            side.call("Auth/UserAdd", pb.AuthUserAddRequest(name="root", password="r"), pb.AuthUserAddResponse)
            side.call("Auth/RoleAdd", pb.AuthRoleAddRequest(name="root"), pb.AuthRoleAddResponse)
            granted = pb.AuthUserGrantRoleRequest(user="root", role="root")
            side.call("Auth/UserGrantRole", granted, pb.AuthUserGrantRoleResponse)
            side.call("Auth/AuthEnable", pb.AuthEnableRequest(), pb.AuthEnableResponse)
            request = pb.AuthenticateRequest(name="root", password="r")
            return str(side.call("Auth/Authenticate", request, pb.AuthenticateResponse).token)

        tokens = pair.both(prepare)

        def outcomes(make: Callable[[str], Step]) -> list[Outcome]:
            return [make(token).run(side) for token in tokens for side in sides]

        def use(token: str) -> Step:
            request = pb.RangeRequest(key=b"a")
            return unary("use", "etcdserverpb.KV/Range", request, pb.RangeResponse, metadata=[("token", token)])

        assert [outcome["code"] for outcome in outcomes(use)] == ["OK"] * 4
        for side, token in zip(sides, tokens, strict=True):
            request = pb.AuthRoleAddRequest(name="another")
            metadata = [("token", token)]
            added = unary("add", f"{AUTH}/RoleAdd", request, pb.AuthRoleAddResponse, metadata=metadata).run(side)
            assert added["code"] == "OK"
        after = outcomes(use)
        assert after == after[:1] * 4
        assert after[0]["message"] == "etcdserver: revision of auth store is old"
        pair.close()
