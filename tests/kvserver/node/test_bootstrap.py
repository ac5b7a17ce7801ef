"""Who a member without a log is: the ids of genuine etcd 3.5.1, and every way to found or join the wrong cluster."""

from __future__ import annotations

import pytest

from kvserver.config import Config
from kvserver.errors import ConfigError
from kvserver.node.core.membership import Member, member_id_of
from kvserver.node.start.advertised_urls import with_stored_entry
from kvserver.node.start.bootstrap import (
    ClusterView,
    Identity,
    check_data_dir_owner,
    decode_view,
    encode_members,
    found,
    is_expected,
    peers_to_query,
)

URLS = {name: f"http://127.0.0.1:{port}" for name, port in (("a", 12380), ("b", 22380), ("c", 32380))}
CLUSTER = ",".join(f"{name}={url}" for name, url in URLS.items())

SHORT_IPV6, LONG_IPV6 = "http://[fd00::a]:2380", "http://[FD00:0:0:0:0:0:0:000A]:2380"


def member(name: str, state: str = "new", cluster: str = CLUSTER, advertise: str = "", token: str = "t") -> Config:
    return Config(
        name=name,
        initial_cluster=cluster,
        initial_cluster_state=state,
        initial_cluster_token=token,
        initial_advertise_peer_urls=(advertise or URLS.get(name, "http://127.0.0.1:1"),),
    )


def view(founding: Identity, *, started: str = "", without: str = "") -> ClusterView:
    """What a running member would say of a cluster: all founders, some published."""
    members = [
        Member(one.member_id, one.peer_urls, *((one.name, ("http://127.0.0.1:1",)) if one.name in started else ()))
        for one in founding.founders
        if one.name not in without
    ]
    return decode_view(encode_members(members), f"{founding.cluster_id:x}")


def test_all_initial_members_compute_the_same_ids_as_etcd() -> None:
    foundings = [found(member(name), None) for name in URLS]
    assert {one.cluster_id for one in foundings} == {0xC772E7AF363AA7E2}
    assert [one.member_id for one in foundings] == [0xD5811B26AE265D01, 0x819450A5536D704F, 0x2B6D7F19FE480BE8]
    assert foundings[0].founders == foundings[1].founders == foundings[2].founders
    assert [one.name for one in foundings[0].founders] == ["c", "b", "a"]


def test_bootstrap_queries_every_initial_cluster_member_except_itself() -> None:
    assert peers_to_query(member("b")) == (URLS["a"], URLS["c"])
    assert peers_to_query(Config()) == ()


@pytest.mark.parametrize(
    ("config", "message"),
    [
        (member("x"), 'couldn\'t find local name "x" in the initial cluster a='),
        (member("a", cluster="a=http://h:1,b=http://h:1"), "a=http://h:1,b=http://h:1 has duplicate url"),
        (
            member("a", advertise="http://h:1"),
            "--initial-cluster has a=http://127.0.0.1:12380 but missing from --initial-advertise-peer-urls=http://h:1",
        ),
    ],
)
def test_invalid_bootstrap_flags_are_rejected(config: Config, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        found(config, None)


def test_advertised_url_missing_from_initial_cluster_is_rejected() -> None:
    config = Config(name="a", initial_cluster="a=http://h:1", initial_advertise_peer_urls=("http://h:1", "http://h:2"))
    with pytest.raises(ConfigError, match="has http://h:2 but missing from --initial-cluster=a=http://h:1"):
        found(config, None)


def test_late_initial_member_bootstraps_with_the_same_identity() -> None:
    alone = found(member("c"), None)
    assert found(member("c"), view(alone, started="ab")) == alone


def test_initial_member_that_lost_its_data_does_not_bootstrap_again() -> None:
    running = view(found(member("c"), None), started="abc")
    with pytest.raises(ConfigError, match=r"member 2b6d7f19fe480be8 has already been bootstrapped.*'member remove'"):
        found(member("c"), running)


def test_removed_initial_member_does_not_bootstrap_again() -> None:
    running = view(found(member("c"), None), started="ab", without="c")
    with pytest.raises(ConfigError, match="member 2b6d7f19fe480be8 has been removed"):
        found(member("c"), running)


@pytest.mark.parametrize("config", [member("c", token="other"), member("c", cluster=f"{CLUSTER},d=http://h:1")])
def test_mismatched_flags_do_not_bootstrap_a_second_cluster(config: Config) -> None:
    running = view(found(member("a"), None), started="ab")
    with pytest.raises(ConfigError, match=r"cluster ID mismatch.*belong to cluster c772e7af363aa7e2"):
        found(config, running)


def test_joining_member_gets_its_id_from_the_cluster() -> None:
    running = ClusterView(77, (Member(5, (URLS["a"],), "a", ("http://h:1",)), Member(6, (URLS["b"],), is_learner=True)))
    assert decode_view(encode_members(running.members), "4d") == running
    assert found(member("b", "existing"), running) == Identity(77, 6)


def test_joining_member_is_recognised_only_if_the_running_cluster_lists_its_peer_url() -> None:
    running = ClusterView(77, (Member(5, (URLS["a"],)), Member(6, (URLS["b"],))))
    assert is_expected(member("b", "existing"), running)
    assert not is_expected(member("c", "existing"), running)


def test_member_that_was_not_added_cannot_join() -> None:
    running = ClusterView(77, (Member(5, (URLS["a"],), "a", ("http://h:1",)),))
    with pytest.raises(
        ConfigError, match=r"cluster 4d has no member with the peer URLs http://127.0.0.1:22380; add it"
    ):
        found(member("b", "existing"), running)


def test_member_that_lost_its_data_cannot_rejoin_under_its_old_id() -> None:
    running = ClusterView(77, (Member(6, (URLS["b"],), "b", ("http://h:1",)),))
    with pytest.raises(ConfigError, match="member 6 has already been bootstrapped"):
        found(member("b", "existing"), running)


def test_joining_a_cluster_fails_without_a_running_member() -> None:
    with pytest.raises(ConfigError, match=r"no peer sent the member list.*http://127.0.0.1:12380"):
        found(member("b", "existing"), None)
    with pytest.raises(ConfigError, match="must also list the running members"):
        found(Config(initial_cluster_state="existing"), None)


@pytest.mark.parametrize(("body", "cluster_id"), [(b"[]", "1"), (b"{}", "1"), (b"x", "1"), (b'[{"id":1}]', "1")])
def test_decode_view_rejects_a_malformed_member_list(body: bytes, cluster_id: str) -> None:
    with pytest.raises(ValueError, match="member"):
        decode_view(body, cluster_id)


def test_member_refuses_to_start_on_the_data_dir_of_another_member() -> None:
    founders = found(member("a"), None).founders
    for name in URLS:
        check_data_dir_owner(member(name), next(one.member_id for one in founders if one.name == name), founders)
    with pytest.raises(
        ConfigError, match=r"holds the data of member 819450a5536d704f \(b, .*belongs to member d5811b26"
    ):
        check_data_dir_owner(member("a"), 0x819450A5536D704F, founders)


def test_data_dir_owner_check_accepts_another_members_url_only_if_allowed_and_the_name_matches() -> None:
    founders = found(member("a"), None).founders
    swapped = member("b", advertise=URLS["a"])
    check_data_dir_owner(swapped, 0x819450A5536D704F, founders, may_swap=True)
    for config, may_swap in ((swapped, False), (member("a"), True)):
        with pytest.raises(ConfigError, match="holds the data of member"):
            check_data_dir_owner(config, 0x819450A5536D704F, founders, may_swap=may_swap)


def test_data_dir_owner_check_accepts_a_member_with_a_new_peer_url() -> None:
    founders = found(member("a"), None).founders
    check_data_dir_owner(member("a", advertise="http://127.0.0.1:1"), 0xD5811B26AE265D01, founders)


@pytest.mark.parametrize(("listed", "advertised"), [(LONG_IPV6, SHORT_IPV6), (SHORT_IPV6, LONG_IPV6)])
def test_ipv6_address_may_be_spelled_differently_and_the_listed_text_gives_the_id(listed: str, advertised: str) -> None:
    identity = found(member("a", cluster=f"a={listed}", advertise=advertised), None)
    assert identity.founders == (Member(member_id_of([listed], "t"), (listed,), "a"),)


@pytest.mark.parametrize("advertised", ["http://[fd00::b]:2380", "http://[fd00::a]:2381", "https://[fd00::a]:2380"])
def test_another_ipv6_url_is_rejected_and_quoted_as_written(advertised: str) -> None:
    with pytest.raises(ConfigError, match=r"has a=http://\[FD00:0:0:0:0:0:0:000A\]:2380 but missing"):
        found(member("a", cluster=f"a={LONG_IPV6}", advertise=advertised), None)


def test_initial_cluster_may_list_two_spellings_of_an_ipv6_address_as_in_etcd() -> None:
    config = member("a", cluster=f"a={SHORT_IPV6},a={LONG_IPV6}", advertise=SHORT_IPV6)
    assert found(config, None).member_id == member_id_of([SHORT_IPV6, LONG_IPV6], "t")


def test_join_may_list_two_spellings_of_an_ipv6_address_as_in_earlier_releases() -> None:
    config = Config.load(["--join", "a,fd00::a,fd00:0::A", "--token-file", "t"], {})
    assert set(config.join) == {"a", "fd00::a", "fd00:0::A"}


def test_joining_member_finds_the_unstarted_member_with_another_spelling_of_its_ipv6_address() -> None:
    running = ClusterView(
        77, (Member(5, (LONG_IPV6,), "lost", ("http://h:1",)), Member(6, ("http://[fd00::0a]:2380",)))
    )
    config = member("b", "existing", cluster=f"b={SHORT_IPV6}", advertise=SHORT_IPV6)
    assert is_expected(config, running)
    assert found(config, running) == Identity(77, 6)


def test_data_dir_owner_check_recognises_another_spelling_of_an_ipv6_address() -> None:
    members = (Member(5, (LONG_IPV6,), "a"), Member(6, (URLS["b"],), "b"))
    config = member("a", advertise=SHORT_IPV6)
    check_data_dir_owner(config, 5, members)
    with pytest.raises(ConfigError, match="belongs to member 5"):
        check_data_dir_owner(config, 6, members)


def test_stored_member_list_confirms_an_entry_with_another_spelling_of_its_ipv6_address() -> None:
    config = Config(name="a", initial_cluster=f"a={SHORT_IPV6}", listen_peer_urls=("http://[::]:2380",))
    assert with_stored_entry(config, 5, [Member(5, (LONG_IPV6,))]).initial_advertise_peer_urls == (SHORT_IPV6,)
