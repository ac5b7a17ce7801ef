"""The short form of the fuzzing campaign: seeded mutations, without atheris."""

from __future__ import annotations

from random import Random

import pytest

from kvserver.wire.inbound import InboundStream
from tests.campaigns.fuzz.__main__ import NAMES
from tests.campaigns.fuzz.targets import TARGETS

pytestmark = pytest.mark.slow

MUTATIONS = {"http2": 150, "hpack": 1000, "json": 2000, "peer": 2000, "wal": 1000}


def mutate(seeds: list[bytes], rng: Random) -> bytes:
    """Replace a few short ranges of a seed with random bytes, or with parts of another seed."""
    data = bytearray(rng.choice(seeds))
    for _ in range(rng.randint(1, 4)):
        start = rng.randrange(len(data) + 1)
        size = rng.choice((1, 1, 1, 4, 16))
        donor = rng.choice(seeds)
        offset = rng.randrange(len(donor))
        replacements = (rng.randbytes(size), bytes(size), b"\xff" * size, donor[offset : offset + 2 * size], b"")
        data[start : start + size] = rng.choice(replacements)
    return bytes(data)


def test_campaign_runs_every_target() -> None:
    assert tuple(TARGETS) == NAMES


@pytest.mark.parametrize("name", TARGETS)
def test_parser_survives_mutated_input(name: str) -> None:
    check, seeds = TARGETS[name]
    rng = Random(name)
    for data in (*seeds, *(mutate(seeds, rng) for _ in range(MUTATIONS[name]))):
        try:
            check(data)
        except Exception as error:
            error.add_note(f"input: {data.hex()}")
            raise


def test_http2_target_notices_a_leaked_reservation(monkeypatch: pytest.MonkeyPatch) -> None:
    check, seeds = TARGETS["http2"]
    monkeypatch.setattr(InboundStream, "release", lambda self: None)
    with pytest.raises(AssertionError):
        check(seeds[1][:40])
