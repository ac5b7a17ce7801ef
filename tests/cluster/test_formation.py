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
def test_formation_wait_decision_states_its_reason(changes: dict[str, MachineStatus | None], words: str) -> None:
    waiting = step(**changes)
    assert isinstance(waiting, Wait)
    assert words in waiting.reason


def test_formation_bootstraps_or_joins_according_to_one_started_machine() -> None:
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


def test_moved_bootstrap_member_keeps_its_id_once_all_machines_respond() -> None:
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
def test_moved_bootstrap_member_renews_an_id_that_may_not_be_its_own(changes: dict[str, MachineStatus | None]) -> None:
    assert step_after_move(**changes) == RenewId()


def test_clone_of_a_sole_bootstrap_member_renews_its_id() -> None:
    promise = BootstrapProposal(7, (B,))
    formation = Formation(MOVED, 1, Random(0), promise=promise)
    assert formation.decide(["b"], {"b": formation.standing()}) == RenewId()


def test_moved_machine_keeps_its_bootstrap_promise() -> None:
    waiting = step_after_move(a=MachineStatus(D))
    assert isinstance(waiting, Wait)
    assert "may have started the cluster" in waiting.reason
    assert step_after_move(a=MachineStatus(replace(D, name=A.name))) == Promise(None), "the proposer lost its disk"


def test_machine_status_round_trips() -> None:
    standing = MachineStatus(A, (1, 2, 3), CHARTER, 7, BootstrapBlocker.FORMER_MEMBER, "backup", (1, 2))
    assert MachineStatus.decode(standing.encode()) == standing


@pytest.mark.parametrize("data", [b"", b"[]", b"{}", MachineStatus(replace(A, id=0)).encode()])
def test_malformed_machine_status_is_rejected(data: bytes) -> None:
    with pytest.raises(ValueError, match="not a machinestatus"):
        MachineStatus.decode(data)
