"""``svc.config``: hot-reloaded settings."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from pathlib import Path
from typing import (
    Any,
    Literal,
    TypedDict,
)

from recipes.config.binding import Model
from recipes.config.document import DocumentFormat
from recipes.config.hot_config import HotConfig
from recipes.service.core import ServiceCore
from recipes.service.recipe_use import RecipeUse


class ConfigOptions(TypedDict, total=False):
    """The arguments of :class:`~recipes.HotConfig` that ``svc.config`` passes on."""

    format: DocumentFormat | None
    tree: bool
    cache: str | Path | None
    labels: Mapping[str, str] | None
    instance: str | None
    debounce: float | timedelta
    debounce_max: float | timedelta
    resync: float | timedelta
    store_schema: bool
    on_deleted: Literal["default", "keep"]


class SettingsDeclarations(ServiceCore):
    """Declares settings."""

    def _config(self, key: str, model: type[Model], options: Mapping[str, Any]) -> HotConfig[Model]:
        self._runtime.check_not_running("config")
        config = HotConfig(self._runtime.client, key, model=model, wait=False, **options)
        self._runtime.resources.append(config)
        self._uses.add(RecipeUse("config", key))
        return config
