"""What a lessor keeps across leader changes, snapshots and revocations, and what it must forget."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvserver import errors
from kvserver.lease import Lessor
from kvserver.lease import lessor as lessor_module


def checkpointed() -> Lessor:
    """Return a lessor whose lease 1 has a TTL of 60 s and a checkpoint at 5 s."""
    lessor = Lessor()
    lessor.grant(1, 60)
    lessor.checkpoint(1, 5)
    return lessor


def remaining_under_a_new_leader(lessor: Lessor) -> int:
    lessor.promote(100.0, extend=2.0)
    lessor.resume(100.0, extend=2.0)
    return lessor.time_to_live(1, 100.0).remaining


def test_new_leader_resumes_a_lease_from_its_checkpoint() -> None:
    lessor = checkpointed()
    assert remaining_under_a_new_leader(lessor) == 7
    assert (lessor.expired(106.9, 10), lessor.expired(107.0, 10)) == ([], [1])


def grant_again(lessor: Lessor) -> None:
    lessor.revoke(1)
    lessor.grant(1, 60)


def checkpoint_while_revoked(lessor: Lessor) -> None:
    lessor.revoke(1)
    lessor.checkpoint(1, 5)
    lessor.grant(1, 60)


def adopt_another(lessor: Lessor) -> None:
    other = Lessor()
    other.grant(1, 60)
    lessor.adopt(other)


@pytest.mark.parametrize(
    "end_checkpoint",
    [
        grant_again,
        checkpoint_while_revoked,
        adopt_another,
        pytest.param(lambda lessor: lessor.checkpoint(1, 0), id="clear"),
        pytest.param(lambda lessor: lessor.restore([(1, 60)]), id="restore"),
    ],
)
def test_lease_gets_its_full_ttl_once_its_checkpoint_has_ended(end_checkpoint: Callable[[Lessor], None]) -> None:
    lessor = checkpointed()
    end_checkpoint(lessor)
    assert lessor.snapshot() == [(1, 60)]
    assert remaining_under_a_new_leader(lessor) == 62


@pytest.mark.parametrize("replace", [Lessor.adopt, lambda lessor, other: lessor.restore(other.snapshot())])
def test_lessor_that_takes_over_other_leases_is_demoted_and_keeps_their_checkpoints(replace) -> None:
    lessor = Lessor()
    lessor.promote(0.0)
    lessor.grant(2, 10)
    replace(lessor, checkpointed())
    assert not lessor.promoted
    assert lessor.snapshot() == [(1, 60, 5)]
    assert remaining_under_a_new_leader(lessor) == 7


def test_snapshot_slices_show_the_leases_as_they_were_at_the_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lessor_module, "LEASE_LIST_SLICE", 2)
    lessor = checkpointed()
    lessor.grant(3, 30)
    lessor.grant(2, 20)
    slices = lessor.snapshot_slices()
    assert list(lessor.lease_slices()) == [[], [], [1, 2], [3]]
    lessor.revoke(1)
    assert list(slices) == [[(1, 60, 5), (3, 30)], [(2, 20)]]
    assert len(list(Lessor().restore_slices([(1, 5), (2, 5), (3, 5)]))) == 2


def test_shorten_never_extends_a_lease_and_a_renewal_undoes_it() -> None:
    lessor = checkpointed()
    lessor.shorten(1, 1.0)
    # Until `promote` is called, the lessor belongs to a follower, where leases do not expire.
    assert lessor.expired(2.0, 10) == []
    lessor.promote(0.0)
    [lease] = lessor.all()
    assert lease.is_inherited
    lessor.renew(1, 1.0)
    lessor.shorten(1, 61.0)
    lessor.shorten(9, 1.0)
    assert (lease.expiry, lease.is_inherited) == (61.0, False)
    lessor.shorten(1, 10.0)
    assert (lease.expiry, lease.is_inherited) == (10.0, True)
    lessor.renew(1, 5.0)
    assert (lessor.expired(64.9, 10), lessor.expired(65.0, 10)) == ([], [1])


def test_only_a_leader_reports_extended_leases() -> None:
    lessor = Lessor()
    extended = []
    lessor.on_extended = lambda *lease: extended.append(lease)
    lessor.grant(1, 10, now=1.0)
    lessor.promote(2.0)
    assert not lessor.grant(2, 10, now=3.0).is_inherited
    lessor.renew(1, 4.0)
    lessor.demote()
    lessor.grant(3, 10, now=5.0)
    with pytest.raises(errors.NotLeaderError):
        lessor.renew(1, 6.0)
    assert extended == [(2, 13.0), (1, 14.0)]


def test_lease_that_is_granted_again_with_the_same_expiry_is_reported_once() -> None:
    lessor = Lessor()
    lessor.promote(0.0)
    lessor.grant(1, 60)
    grant_again(lessor)
    lessor.grant(2, 61)
    assert lessor.expired(61.0, 10) == [1, 2]


def test_promotion_forgets_the_expiry_checks_of_an_earlier_term() -> None:
    lessor = checkpointed()
    lessor.expired(1000.0, 10)
    lessor.promote(0.0)
    assert lessor.renew(1, 1.0) == 60


def test_key_count_follows_the_attached_keys() -> None:
    lessor = checkpointed()
    for key in (b"b", b"a"):
        lessor.attach(1, key)
    assert (lessor.key_count(1), lessor.keys(1), lessor.key_count(2)) == (2, [b"b", b"a"], 0)
