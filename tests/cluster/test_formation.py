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
def test_waiting_names_its_cause(changes: dict[str, MachineStatus | None], words: str) -> None:
    waiting = step(**changes)
    assert isinstance(waiting, Wait)
    assert words in waiting.reason


def test_one_machine_that_has_started_settles_it() -> None:
    assert step(b=None, c=MachineStatus(C, promise=CHARTER, cluster_id=CHARTER.cluster_id)) == Bootstrap(
        CHARTER, ("c",)
    )
    assert step(b=None, c=MachineStatus(C, cluster_id=7)) == Join(7, ("c",))


def test_a_standing_survives_the_wire() -> None:
    standing = MachineStatus(A, (1, 2, 3), CHARTER, 7, BootstrapBlocker.FORMER_MEMBER, "backup")
    assert MachineStatus.decode(standing.encode()) == standing


@pytest.mark.parametrize("data", [b"", b"[]", b"{}", MachineStatus(replace(A, id=0)).encode()])
def test_anything_else_is_refused(data: bytes) -> None:
    with pytest.raises(ValueError, match="not a machinestatus"):
        MachineStatus.decode(data)
