"""A starting process chooses the versions that a brute-force search over all combinations chooses."""

from __future__ import annotations

import itertools
import json
from collections.abc import AsyncGenerator, Sequence
from random import Random
from typing import Any

import pytest

from recipes import Client, ConfigInvalidError, ConfigStore
from recipes.config.json_schema.bases import Base
from recipes.config.model.binding import Binding
from recipes.config.reading.layer import NOTHING
from recipes.config.reading.loader import Candidate, Invalid, Loader, Selection
from tests.recipes.config.network import Network
from tests.recipes.config.pool import Pool, pool_config

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

Edit = tuple[int, str]
"""A layer and its new document. The version of an edit is its position in the list of edits, from 1."""

LAYERS = range(3)
VALUES = {"size": [0, 1, 2], "low": [5, 20, 200], "high": [10, 50, 300], "enabled": [False]}


class Sized(Pool):
    enabled: bool


DEFAULT = Sized(enabled=True)
BINDING = Binding("c", Sized, "json")


def generate(seed: int) -> tuple[list[Edit], Sized | None]:
    rng = Random(seed)
    edits = []
    for _ in range(rng.randint(2, 9)):
        fields = {name: rng.choice(values) for name, values in VALUES.items() if rng.random() < 0.45}
        edits.append((rng.choice(LAYERS), "{" if rng.random() < 0.1 else json.dumps(fields)))
    return edits, rng.choice([DEFAULT, DEFAULT, None])


def versions_of(layer: int, edits: list[Edit], default: Sized | None, *, is_start: bool = False) -> list[int]:
    """Return the versions that a layer may use, newest first. 0 stands for no document.

    A process that starts beside no running ones does not fall back to that.
    """
    stored = [version for version, (edited, _) in enumerate(edits, 1) if edited == layer][::-1]
    return stored if stored and (is_start or default is None) else [*stored, 0]


def is_valid(versions: Sequence[int], edits: list[Edit], default: Sized | None) -> bool:
    merged = {} if versions[-1] or default is None else default.model_dump()
    try:
        for version in filter(None, versions):
            merged |= json.loads(edits[version - 1][1])
        Sized.model_validate(merged)
    except ValueError:
        return False
    return True


def brute_force(edits: list[Edit], default: Sized | None, *, is_start: bool = False) -> tuple[int, ...] | None:
    """Return the valid versions that reject the fewest layers and, among those, keep the earliest edits."""

    def preference(versions: tuple[int, ...]) -> tuple[int, list[bool]]:
        is_skipped = [version > versions[layer] for version, (layer, _) in enumerate(edits, 1)]
        return len({layer for layer, _ in itertools.compress(edits, is_skipped)}), is_skipped

    combinations = itertools.product(*(versions_of(layer, edits, default, is_start=is_start) for layer in LAYERS))
    return min((one for one in combinations if is_valid(one, edits, default)), key=preference, default=None)


async def select(edits: list[Edit], default: Sized | None) -> tuple[int, ...] | None:
    async def offer(layer: int) -> AsyncGenerator[Candidate, None]:
        for position, version in enumerate(versions_of(layer, edits, default)):
            raw = {b"": edits[version - 1][1].encode()}
            yield Candidate(raw, version, is_fallback=position > 0) if version else NOTHING

    loader = Loader(BINDING, [Base("a", "json"), Base("b", "json")], default)
    selection = Selection(loader, None, [offer(layer) for layer in LAYERS])
    if isinstance(await selection.run(), Invalid):
        return None
    return tuple(choice.candidate.version for choice in selection.choices)


async def test_selection_agrees_with_a_brute_force_search() -> None:
    for seed in range(150):
        assert await select(*generate(seed)) == brute_force(*generate(seed)), f"seed {seed}"


@pytest.mark.parametrize(
    ("name", "bug"),
    [
        ("COMBINATIONS_MAX", 1),
        ("Selection._age", lambda self, layer, position: self._versions[layer][position].version),
    ],
    ids=["the search is greedy", "the later change wins"],
)
async def test_brute_force_search_catches_a_planted_bug(monkeypatch: pytest.MonkeyPatch, name: str, bug: Any) -> None:
    monkeypatch.setattr(f"recipes.config.reading.loader.{name}", bug)
    with pytest.raises(AssertionError, match="seed"):
        await test_selection_agrees_with_a_brute_force_search()


async def test_starting_process_agrees_with_a_brute_force_search(kv: Client, network: Network) -> None:
    for seed in range(25):
        edits, default = generate(seed)
        keys = [f"{seed}-{layer}" for layer in LAYERS]
        revisions = [0]
        for layer, document in edits:
            if document == "{" or seed % 2:
                revisions.append((await kv.put(keys[layer], document)).revision)
            else:
                revisions.append(await ConfigStore(kv, keys[layer]).publish(document))
        try:
            async with pool_config(network, keys[-1], base=keys[:-1], model=Sized, default=default) as config:
                chosen = tuple(revisions.index(layer.in_use.version) for layer in config._layers)
        except ConfigInvalidError:
            chosen = None
        assert chosen == brute_force(edits, default, is_start=True), f"seed {seed}"


async def test_beyond_the_limit_no_single_layer_could_use_a_newer_version(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("recipes.config.reading.loader.COMBINATIONS_MAX", 1)
    for seed in range(40):
        edits, _ = generate(seed)
        chosen = await select(edits, DEFAULT)
        assert is_valid(chosen, edits, DEFAULT)
        for version, (layer, _) in enumerate(edits, 1):
            other = [*chosen[:layer], version, *chosen[layer + 1 :]]
            assert version <= chosen[layer] or not is_valid(other, edits, DEFAULT), f"seed {seed}"


async def test_search_ends_if_a_million_combinations_are_invalid() -> None:
    edits = [(layer, '{"enabled": false}') for layer in LAYERS] + [(layer, '{"low": 200}') for layer in LAYERS] * 100
    assert await select(edits, None) == (1, 2, 3)
