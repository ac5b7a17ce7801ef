"""What a machine says when it cannot found. That founding is safe is shown by ``tests.campaigns.sim.forming``."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from kvserver.cluster.bootstrap.formation import (
    Applicant,
    Bootstrap,
    BootstrapBlocker,
    BootstrapProposal,
    Formation,
    Join,
    MachineStatus,
    Promise,
    RenewId,
    Wait,
)

A, B, C, D = (Applicant(number, name, (f"https://{name}",)) for number, name in enumerate("abcd", 1))
CHARTER = BootstrapProposal((1 << 64) - 1, (A, B, C))


def step(**changes: MachineStatus | None) -> object:
    answers = {one.name: MachineStatus(one, (1, 2, 3)) for one in (A, B, C)} | changes
    return Formation(A, 3, Random(0)).decide(list(answers), answers)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"c": None}, "no response from c;"),
        ({"c": MachineStatus(B)}, "exactly 3 machines"),
        ({"d": MachineStatus(D)}, "exactly 3 machines"),
        ({"a": MachineStatus(D)}, "this machine is not in --join"),
        ({"c": MachineStatus(replace(C, name="b"))}, "its own --name"),
        ({"c": MachineStatus(C, content="backup")}, "c (https://c) would start with different data"),
        ({"c": MachineStatus(C, hindrance=BootstrapBlocker.OLD_TOKEN)}, "kvserver restore"),
        ({"c": MachineStatus(C, (2, 3, 4))}, "the same --join"),
        ({}, "b has not responded at https://b"),
        ({"b": MachineStatus(B, cluster_id=7), "c": MachineStatus(C, cluster_id=8)}, "7 at b, 8 at c"),
    ],
)
def test_machine_that_cannot_bootstrap_a_cluster_yet_says_what_it_is_waiting_for(
    changes: dict[str, MachineStatus | None], words: str
) -> None:
    waiting = step(**changes)
    assert isinstance(waiting, Wait)
    assert words in waiting.reason


def test_machine_bootstraps_with_or_joins_a_started_peer_even_if_another_peer_is_unreachable() -> None:
    assert step(b=None, c=MachineStatus(C, promise=CHARTER, cluster_id=CHARTER.cluster_id)) == Bootstrap(
        CHARTER, ("c",)
    )
    assert step(b=None, c=MachineStatus(C, cluster_id=7)) == Join(7, ("c",))


MOVED = replace(B, peer_urls=("https://new",))
STARTED = MachineStatus(A, promise=CHARTER, cluster_id=CHARTER.cluster_id)


def step_after_move(**changes: MachineStatus | None) -> object:
    answers = {"a": STARTED, "b": MachineStatus(MOVED, promise=CHARTER), "c": MachineStatus(C, promise=CHARTER)}
    answers |= changes
    return Formation(MOVED, 3, Random(0), promise=CHARTER).decide(list(answers), answers)


def test_machine_that_changes_address_during_bootstrap_keeps_its_id_once_all_peers_respond() -> None:
    assert Formation.may_keep_id(MOVED, CHARTER)
    assert step_after_move() == Bootstrap(CHARTER, ("a",))
    waiting = step_after_move(c=None)
    assert isinstance(waiting, Wait)
    assert "or is a clone" in waiting.reason


@pytest.mark.parametrize(
    "changes",
    [
        {"c": MachineStatus(B, promise=CHARTER)},
        {"c": MachineStatus(replace(B, peer_urls=("https://another",)), promise=CHARTER)},
        {"a": replace(STARTED, served=(A.id, B.id))},
        {"a": replace(STARTED, served=(A.id, C.id)), "c": None},
        {"a": MachineStatus(A, cluster_id=7)},
    ],
    ids=["original", "other clone", "has served", "formed without it", "other cluster"],
)
def test_machine_that_changes_address_during_bootstrap_takes_a_new_id_if_it_may_be_a_clone(
    changes: dict[str, MachineStatus | None],
) -> None:
    assert step_after_move(**changes) == RenewId()


def test_clone_of_a_machine_bootstrapping_a_single_member_cluster_takes_a_new_id() -> None:
    promise = BootstrapProposal(7, (B,))
    formation = Formation(MOVED, 1, Random(0), promise=promise)
    assert formation.decide(["b"], {"b": formation.standing()}) == RenewId()


def test_machine_that_changes_address_stays_committed_to_the_bootstrap_proposal_it_accepted() -> None:
    waiting = step_after_move(a=MachineStatus(D))
    assert isinstance(waiting, Wait)
    assert "may have started the cluster" in waiting.reason
    assert step_after_move(a=MachineStatus(replace(D, name=A.name))) == Promise(None), "the proposer lost its disk"


def test_bootstrap_status_message_is_unchanged_by_encoding_and_decoding() -> None:
    standing = MachineStatus(A, (1, 2, 3), CHARTER, 7, BootstrapBlocker.FORMER_MEMBER, "backup", (1, 2))
    assert MachineStatus.decode(standing.encode()) == standing


@pytest.mark.parametrize("data", [b"", b"[]", b"{}", MachineStatus(replace(A, id=0)).encode()])
def test_malformed_bootstrap_status_message_is_rejected(data: bytes) -> None:
    with pytest.raises(ValueError, match="not a machinestatus"):
        MachineStatus.decode(data)
