"""Chooses a configuration's versions as a start would, without applying, caching or reporting anything."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from recipes._core.mirror.file_cache import Snapshot
from recipes._runtime.lifecycle import concurrently
from recipes.config.documents.document import Raw
from recipes.config.hot_config import HotConfig
from recipes.config.reading.layer import Layer, Stored
from recipes.config.reading.loader import Candidate, Choice, Invalid, LoadedConfig
from recipes.config.reading.start_checks import suspects
from recipes.config.reporting.reports import Reports
from recipes.errors import ConfigInvalidError, UnavailableError


class Refusal(NamedTuple):
    """A version of one key that a start would not use.

    Attributes:
        version: The version, or 0 if nothing is stored.
        fallback: The version that is used instead, 0 for the default, or None if the start fails.
    """

    key: str
    is_tree: bool
    version: int
    is_staged: bool
    reason: str
    fallback: int | None


class Preview(NamedTuple):
    """The versions that a starting process would reject, and those that it would use (None if it cannot start)."""

    refusals: list[Refusal]
    raws: Sequence[Raw] | None


async def preview_start(config: HotConfig[Any]) -> Preview:
    """Return what a process without a cache file would do. The configuration must not be open.

    Raises:
        ClientError: The configuration could not be read.
    """
    layers = config._layers
    stored, loaded, choices = await _choose(config, [None] * len(layers))
    if not all(state.is_reachable for state in stored):
        raise UnavailableError(f"configuration {config.store.key} cannot be read: the cluster is unreachable")
    if isinstance(loaded, Invalid):
        layer, state = next(iter(suspects(loaded, layers, stored)), (layers[-1], stored[-1]))
        return Preview([_refusal(layer, state.active, loaded.error, None)], None)
    refusals = [
        _refusal(layer, rejected, error, choice.candidate.version)
        for layer, choice in zip(layers, choices, strict=True)
        for rejected, error in choice.rejections
    ]
    return Preview(refusals, loaded.raws)


async def load_once(config: HotConfig[Any]) -> None:
    """Give ``current`` the value that a start would, and leave the configuration closed. Raises as a start does."""
    stored, loaded, choices = await _choose(config, config._cached_layers())
    if isinstance(loaded, Invalid):
        raise config._start_error(loaded, stored)
    config._publish(loaded, choices)


async def _choose(
    config: HotConfig[Any], cached: Sequence[Snapshot | None]
) -> tuple[list[Stored], LoadedConfig[Any] | Invalid, list[Choice]]:
    layers = config._layers
    # Creating these report writers has no effect on the store, because their background task is never started here.
    reports = [Reports(config._client, one.key, one.instance.name, None, config._service) for one in layers]
    try:
        await concurrently(*map(Layer.start, layers, reports, cached))
        stored = [layer.read() for layer in layers]
        loaded, choices = await config._choose(stored)
    finally:
        await config.close()
    return stored, loaded, choices


def _refusal(layer: Layer, rejected: Candidate, error: ConfigInvalidError, fallback: int | None) -> Refusal:
    is_tree = layer.store._format is None
    return Refusal(layer.key, is_tree, rejected.version, rejected.is_staged, error.reason, fallback)
