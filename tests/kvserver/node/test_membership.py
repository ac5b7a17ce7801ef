"""Who belongs to the cluster: ids are the ones of genuine etcd, changes are refused with its errors."""

from __future__ import annotations

import pytest

from kvserver import errors
from kvserver.errors import KvError
from kvserver.node.core.membership import (
    Member,
    Membership,
    addition,
    cluster_id_of,
    member_id_of,
    promotion,
    removal,
    update,
)
from kvserver.raft import ConfChange

A, B, C = "http://127.0.0.1:1", "http://127.0.0.1:2", "http://127.0.0.1:3"


def cluster(*changes: ConfChange) -> Membership:
    """Members 1 and 2, which votes not yet; 9 was removed."""
    membership = Membership([Member(1, (A,), "one", ("http://c:1",)), Member(2, (B,), is_learner=True)], [9])
    for change in changes:
        membership.change(change)
    return membership


def test_member_and_cluster_ids_for_default_flags_equal_those_of_etcd() -> None:
    member_id = member_id_of(["http://localhost:2380"], "etcd-cluster")
    assert f"{member_id:x}" == "8e9e05c52164694d"
    assert f"{cluster_id_of([member_id]):x}" == "cdf818194e3a8c32"


def test_member_and_cluster_ids_do_not_depend_on_the_order_of_their_inputs() -> None:
    urls = ["http://10.0.0.2:2380", "http://10.0.0.1:2380"]
    assert member_id_of(urls, "t") == member_id_of(reversed(urls), "t")
    assert cluster_id_of([3, 1, 2]) == cluster_id_of([1, 2, 3])


def test_publishing_a_member_that_was_removed_changes_nothing() -> None:
    membership = Membership()
    membership.publish(5, "late", ["http://127.0.0.1:2379"])
    assert membership.members() == []


def test_members_are_sorted_by_id_and_round_trip_through_protobuf() -> None:
    membership = Membership()
    membership.change(addition(Member(9, (A,))))
    membership.change(addition(Member(3, (B,), is_learner=True)))
    membership.publish(9, "nine", ["http://127.0.0.1:99"])
    assert [member.member_id for member in membership.members()] == [3, 9]
    assert [Member.from_message(member.message()) for member in membership.members()] == membership.members()
    assert membership.members()[1].name == "nine"


def test_promoted_learner_keeps_its_name_and_client_urls() -> None:
    membership = cluster()
    membership.publish(2, "two", ["http://c:2"])
    membership.change(promotion(2))
    assert membership.get(2) == Member(2, (B,), "two", ("http://c:2",))


def test_peer_url_update_keeps_the_member_name_and_client_urls() -> None:
    assert cluster(update(1, [C])).get(1) == Member(1, (C,), "one", ("http://c:1",))
    assert cluster(update(1, [A, C])).get(1) == Member(1, (A, C), "one", ("http://c:1",))


def test_a_removed_member_is_remembered_and_its_urls_are_free_again() -> None:
    membership = cluster(removal(1), addition(Member(5, (A,))))
    assert [member.member_id for member in membership.members()] == [2, 5]
    assert membership.removed() == [1, 9]
    assert membership.is_removed(1)


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (addition(Member(1, (C,))), errors.MemberExistsError),
        (addition(Member(3, (C, A))), errors.PeerUrlExistsError),
        (addition(Member(3, (C,), is_learner=True)), errors.TooManyLearnersError),
        (addition(Member(9, (C,))), errors.MemberNotFoundError),
        (removal(3), errors.MemberNotFoundError),
        (removal(9), errors.MemberNotFoundError),
        (promotion(3), errors.MemberNotFoundError),
        (promotion(1), errors.MemberNotLearnerError),
        (update(3, [C]), errors.MemberNotFoundError),
        (update(1, [B]), errors.PeerUrlExistsError),
    ],
)
def test_invalid_change_leaves_the_membership_unchanged(change: ConfChange, error: type[KvError]) -> None:
    membership = cluster()
    with pytest.raises(error):
        membership.change(change)
    assert (membership.members(), membership.removed()) == (cluster().members(), [9])
