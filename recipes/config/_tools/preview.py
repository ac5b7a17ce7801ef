"""Chooses a configuration's versions as a start would, without applying, caching or reporting anything."""

from __future__ import annotations

from typing import Any, NamedTuple

from recipes._base.lifecycle import concurrently
from recipes.config._reading.layer import Layer
from recipes.config._reading.loader import Candidate, Invalid
from recipes.config._reports.reports import Reports
from recipes.config.hot_config import HotConfig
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


async def preview_start(config: HotConfig[Any]) -> list[Refusal]:
    """Return what a process without a cache file would refuse. The configuration must not be open.

    Raises:
        ClientError: The configuration could not be read.
    """
    layers = config._layers
    try:
        # Reports are written by a task of their own, which is not started here.
        await concurrently(
            *(one.start(Reports(config._client, one.key, one.instance.name, None, ""), None) for one in layers)
        )
        stored = [layer.read() for layer in layers]
        if not all(state.is_reachable for state in stored):
            raise UnavailableError(f"configuration {config.store.key} cannot be read: the cluster is unreachable")
        selection = config._selection(stored)
        loaded = await selection.run()
    finally:
        await config.close()
    if isinstance(loaded, Invalid):
        index = -1 if loaded.layer is None else loaded.layer
        return [_refusal(layers[index], stored[index].active, loaded.error, None)]
    return [
        _refusal(layer, rejected, error, choice.candidate.version)
        for layer, choice in zip(layers, selection.choices, strict=True)
        for rejected, error in choice.rejections
    ]


def _refusal(layer: Layer, rejected: Candidate, error: ConfigInvalidError, fallback: int | None) -> Refusal:
    is_tree = layer._store._format is None
    return Refusal(layer.key, is_tree, rejected.version, rejected.is_staged, error.reason, fallback)
