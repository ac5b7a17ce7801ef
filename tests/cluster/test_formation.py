"""What a machine says when it cannot found. That founding is safe is shown by ``tests.campaigns.sim.forming``."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from kvserver.cluster.bootstrap.formation import Applicant, Charter, Formation, Found, Hindrance, Join, Standing, Wait

A, B, C, D = (Applicant(number, name, (f"https://{name}",)) for number, name in enumerate("abcd", 1))
CHARTER = Charter((1 << 64) - 1, (A, B, C))


def step(**changes: Standing | None) -> object:
    answers = {one.name: Standing(one, (1, 2, 3)) for one in (A, B, C)} | changes
    return Formation(A, 3, Random(0)).decide(list(answers), answers)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"c": None}, "no answer from c;"),
        ({"c": Standing(B)}, "exactly 3 machines"),
        ({"d": Standing(D)}, "exactly 3 machines"),
        ({"a": Standing(D)}, "this machine is not in --join"),
        ({"c": Standing(replace(C, name="b"))}, "its own --name"),
        ({"c": Standing(C, content="backup")}, "c (https://c) would begin with other data"),
        ({"c": Standing(C, hindrance=Hindrance.OLD_TOKEN)}, "kvserver restore"),
        ({"c": Standing(C, (2, 3, 4))}, "the same --join"),
        ({}, "b has not answered at https://b"),
        ({"b": Standing(B, cluster_id=7), "c": Standing(C, cluster_id=8)}, "7 at b, 8 at c"),
    ],
)
def test_waiting_names_its_cause(changes: dict[str, Standing | None], words: str) -> None:
    waiting = step(**changes)
    assert isinstance(waiting, Wait)
    assert words in waiting.reason


def test_one_machine_that_has_started_settles_it() -> None:
    assert step(b=None, c=Standing(C, promise=CHARTER, cluster_id=CHARTER.cluster_id)) == Found(CHARTER, ("c",))
    assert step(b=None, c=Standing(C, cluster_id=7)) == Join(7, ("c",))


def test_a_standing_survives_the_wire() -> None:
    standing = Standing(A, (1, 2, 3), CHARTER, 7, Hindrance.FORMER_MEMBER, "backup")
    assert Standing.decode(standing.encode()) == standing


@pytest.mark.parametrize("data", [b"", b"[]", b"{}", Standing(replace(A, id=0)).encode()])
def test_anything_else_is_refused(data: bytes) -> None:
    with pytest.raises(ValueError, match="not a standing"):
        Standing.decode(data)
