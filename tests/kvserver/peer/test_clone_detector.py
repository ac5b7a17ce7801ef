"""What the request that opens a connection exposes: a member that was rolled back, and two processes with one id."""

from __future__ import annotations

import pytest

from kvserver import limits
from kvserver.peer.clone_detector import Incumbent, Verdict
from kvserver.peer.dial import UnreachableError, upgrade
from kvserver.peer.identity import MESSAGES_PATH, Identity, RefusedError
from kvserver.raft import Acknowledged
from tests.kvserver.peer.members import CLUSTER, Member, append, cluster, connected, is_up, url_of
from tests.support.processes import free_port
from tests.support.waiting import eventually


@pytest.fixture(autouse=True)
def _quick_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PEER_PING_SECONDS", 0.05)
    monkeypatch.setattr(limits, "PEER_PINGS_LOST_MAX", 10_000)


def test_second_process_with_a_members_id_is_a_duplicate_only_if_the_first_still_answers_pings() -> None:
    incumbent = Incumbent("a")
    assert incumbent.judge("b", 10) is Verdict.RETRY
    # This ping was sent before "b" first connected, so its response does not prove that "a" is still alive.
    incumbent.answered(sent_at=9)
    assert incumbent.judge("b", 1000) is Verdict.RETRY
    incumbent.answered(sent_at=11)
    assert [incumbent.judge(one, 1001) for one in "abc"] == [Verdict.ADMIT, Verdict.DUPLICATE, Verdict.RETRY]


@pytest.mark.parametrize(("connected_to", "caller"), [("", "b"), ("a", "")])
def test_clone_detector_admits_peers_of_a_release_without_process_ids(connected_to: str, caller: str) -> None:
    assert Incumbent(connected_to).judge(caller, 0) is Verdict.ADMIT


def test_member_that_dials_itself_is_refused_as_the_wrong_member_not_as_a_clone() -> None:
    own = Identity(CLUSTER, 1, (), "a")
    for caller, reason in ((own, "this is member 1, not 2"), (own._replace(process_id="b"), "two members run")):
        with pytest.raises(RefusedError, match=reason):
            own.check(caller.headers(2), lambda member_id: False, "")


@pytest.mark.parametrize("release", ["3.5.1", "3.7.4", "3.7.4+4"])
def test_member_of_an_old_data_format_is_refused_whatever_the_cluster_version(release: str) -> None:
    headers = Identity(CLUSTER, 2, ()).headers(1) | {"X-Server-Version": release}
    with pytest.raises(RefusedError, match=r"runs release 0\.4\.0 or earlier"):
        Identity(CLUSTER, 1, (), "a").check(headers, lambda member_id: False, "")


@pytest.mark.asyncio
async def test_member_at_a_new_address_is_told_what_it_last_acknowledged_and_is_not_fenced_as_a_clone() -> None:
    async with cluster() as (one, two):
        one.witnessed[2] = Acknowledged(7, True, 99, (6, 100))
        await two.network.stop()
        moved = Member(2)
        moved.start(one)
        try:
            await eventually(lambda: moved.checked)
            await connected(one, moved)
            assert moved.checked == {1: Acknowledged(7, True, 99, (6, 100))}
            assert not moved.fenced
        finally:
            await moved.network.stop()


@pytest.mark.asyncio
async def test_cloned_member_is_fenced_and_never_displaces_the_original() -> None:
    async with cluster() as (one, two):
        with pytest.raises(UnreachableError, match="still connected to another process"):
            await upgrade(one.url, MESSAGES_PATH, Identity(CLUSTER, 2, (), "other").headers(1), one.credentials)
        clone = Member(2)
        # If the whole cluster was copied, the clone reports the state of a copy of member 1. The real member 1 must
        # ignore that report.
        clone.witnessed[1] = Acknowledged(9, True, 99)
        clone.start(one)
        try:
            await eventually(lambda: clone.fenced)
        finally:
            await clone.network.stop()
        assert f"the one at {two.url} remains the member" in clone.fenced[0]
        assert not two.fenced
        assert one.checked == {2: Acknowledged()}
        assert two.network.samples()["etcd_network_disconnected_peers_total"] == {("2", "1"): 0}
        two.network.send([append(two, one, 1, b"original")])
        await eventually(lambda: one.messages)


@pytest.mark.asyncio
async def test_cloned_member_admitted_first_is_fenced_once_the_original_is_reached() -> None:
    one, original, clone = Member(1), Member(2), Member(2)
    # The clone advertises a port on which nothing listens, so its peer can never dial it.
    clone.identity = clone.identity._replace(peer_urls=(url_of(free_port()),))
    try:
        one.start(original)
        clone.start(one)
        await eventually(lambda: is_up(clone, one))
        original.start()
        await eventually(lambda: clone.fenced)
    finally:
        for member in (one, original, clone):
            await member.network.stop()
