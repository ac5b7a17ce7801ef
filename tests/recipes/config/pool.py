"""A small model, and a process that reads it from the key ``c``."""

from __future__ import annotations

from typing import Any, Self

import pytest
from pydantic import BaseModel, Field, model_validator

from recipes import HotConfig
from tests.recipes.config.network import Network

CANARY = {"zone": "a"}
"""The labels of the process."""

OTHERS = {"zone": "b"}

DEFAULT_SIZE = 4

REJECTED = ("config_rejected", "configuration c")


class Pool(BaseModel):
    size: int = Field(DEFAULT_SIZE, ge=1)
    low: int = 0
    high: int = 100
    enabled: bool = True

    @model_validator(mode="after")
    def check_bounds(self) -> Self:
        if self.low > self.high:
            raise ValueError("the bounds are reversed")
        return self


def pool_config(network: Network, key: str = "c", **options: Any) -> HotConfig[Pool]:
    """Return a configuration of the process under test. Unless the options say otherwise, it has a default."""
    defaults = {"model": Pool, "default": Pool(), "labels": CANARY, "instance": "web-1", "store_schema": False}
    return HotConfig(network.client, key, **(defaults | options))


def in_use(config: HotConfig[Pool]) -> tuple[int, int]:
    """Return the size that a process uses, and its version."""
    return config.current.size, config.version


def record_sizes(config: HotConfig[Pool]) -> list[int]:
    """Return a list to which a callback appends each new size."""
    sizes: list[int] = []
    config.on_change("size")(lambda old, new: sizes.append(new))
    return sizes


def fork(config: HotConfig[Pool], network: Network, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Run a configuration's fork hook, and return the functions that it wants called on the child's loop."""
    resumers: list[Any] = []
    monkeypatch.setattr(type(network.client._core), "resume_in_child", lambda core, resume: resumers.append(resume))
    config.after_fork()
    return resumers
