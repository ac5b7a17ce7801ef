"""Users of three members of ours and three of genuine etcd: whichever member is asked, the same holds."""

from __future__ import annotations

import pytest

from tests.compatibility.differential.clusters import ClusterSide, Ctl, Do, Lead, Step, ask, change, refused, run
from tests.support.clusters import OURS, ClusterProcesses
from tests.support.etcd import newest

pytestmark = [pytest.mark.slow, pytest.mark.release]

ROOT, ANN, BOB = "--user=root:secret", "--user=ann:pw", "--user=bob:pw"
MEMBERS = ("{c1}", "{c2}", "{c3}")


def everywhere(line: str) -> list[Step]:
    """Ask every member."""
    return [Ctl(line, at) for at in MEMBERS]


def restart(name: str) -> Step:
    """Stop a member and start it again."""

    def again(side: ClusterSide) -> None:
        side.cluster[name].stop()
        side.cluster[name].start()

    return Do(f"restart {name}", again)


STEPS: list[Step] = [
    Lead("m1"),
    change("user add root:secret", "{c2}"),
    change("user add ann:pw", "{c3}"),
    change("user add bob:pw", "{c1}"),
    change("role add app", "{c2}"),
    change("role grant-permission app readwrite app/ --prefix", "{c3}"),
    change("user grant-role ann app", "{c2}"),
    *everywhere("user list"),
    *everywhere("role get app"),
    change("put other 1", "{c2}"),
    change("auth enable", "{c3}"),
    Do("log in as root", lambda side: side.log_in("root", "secret")),
    *everywhere("auth status"),
    *everywhere("get other"),
    *everywhere(f"get other {ANN}"),
    *everywhere(f"get other {ROOT}"),
    *(change(f"put app/{at[2]} {at[2]} {ANN}", at) for at in MEMBERS),
    *everywhere(f"get app/ --prefix {ANN}"),
    *(refused(f"put other 2 {ANN}", at) for at in MEMBERS),
    *(refused("put other 2", at) for at in MEMBERS),
    *everywhere(f"get app/1 {BOB}"),
    *ask(f"user get ann {ANN}", at="{c2}"),
    change(f"user grant-role bob app {ROOT}", "{c2}"),
    *everywhere(f"get app/1 {BOB}"),
    restart("m3"),
    Do("log in again: genuine etcd forgets tokens", lambda side: side.log_in("root", "secret")),
    *everywhere(f"get app/1 {BOB}"),
    Lead("m2"),
    *everywhere(f"get app/1 {ANN}"),
    change(f"role revoke-permission app app/ --prefix {ROOT}", "{c3}"),
    *everywhere(f"get app/1 {ANN}"),
    *everywhere("member list"),
    *everywhere(f"member list {BOB}"),
    *(refused(f"auth disable {BOB}", at) for at in MEMBERS),
    change(f"auth disable {ROOT}", "{c1}"),
    Do("nobody again", lambda side: setattr(side, "token", "")),
    *everywhere("get app/1"),
]


@pytest.mark.processes
def test_user_management_matches_the_genuine_cluster_on_every_member() -> None:
    quick = ["--bcrypt-cost=4"]
    with (
        ClusterProcesses(OURS, args=quick) as ours,
        ClusterProcesses((newest().etcd, "--log-level=warn"), args=quick) as genuine,
    ):
        assert run((ClusterSide("ours", ours), ClusterSide("genuine", genuine)), STEPS) == []
