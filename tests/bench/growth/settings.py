"""The rows of settings. Each shape of document is measured in an ``update``, a ``publish`` and a reload.

The cost of a write includes the reload that it causes in the writer's own process.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from typing import Any, NamedTuple, TypeAlias

from pydantic import BaseModel, create_model

from recipes import ConfigStore, HotConfig
from tests.bench.growth.row import LINEAR, Operation, Row
from tests.bench.growth.trial import Trial

Document: TypeAlias = dict[str, Any]

PREFIXES = ("settings", "common")

SCHEMA_SECONDS = 5
"""The virtual time in which a service that has started stores its schemas."""


class Tenant(BaseModel):
    name: str = ""
    rate: int = 0


class Settings(BaseModel):
    text: str = ""
    hosts: list[str] = []
    rates: dict[str, int] = {}
    tenants: list[Tenant] = []
    by_name: dict[str, Tenant] = {}


def long_text(size: int, version: int) -> Document:
    return {"text": str(version) * size}


def list_of_scalars(size: int, version: int) -> Document:
    return {"hosts": [f"host-{version}-{number}" for number in range(size)]}


def mapping_of_scalars(size: int, version: int) -> Document:
    return {"rates": fields(size, version)}


def list_of_models(size: int, version: int) -> Document:
    return {"tenants": [{"name": f"tenant-{number}", "rate": version} for number in range(size)]}


def mapping_of_models(size: int, version: int, **unknown: str) -> Document:
    return {"by_name": {f"tenant-{number}": {"rate": version, **unknown} for number in range(size)}}


def fields(size: int, version: int) -> Document:
    return {f"field_{number}": version for number in range(size)}


def model_with_fields(size: int) -> type[BaseModel]:
    return create_model("Wide", **dict.fromkeys(fields(size, 0), (int, 0)))


class Shape(NamedTuple):
    """A kind of document. Each of its versions differs from the previous one in every item."""

    dimension: str
    size: int
    document: Callable[[int, int], Document]
    model: Callable[[int], type[BaseModel]] = lambda _: Settings
    key: str = "settings"
    counts_bytes: bool = False


async def open_first_version(shape: Shape, trial: Trial, size: int) -> HotConfig[Any]:
    await ConfigStore(trial.client, shape.key).publish(shape.document(size, 1))
    return await trial.enter(HotConfig(trial.client, shape.key, model=shape.model(size)))


async def update(shape: Shape, trial: Trial, size: int) -> Operation:
    config = await open_first_version(shape, trial, size)
    wanted = config.current.model_validate(shape.document(size, 2))
    return partial(config.update, {name: getattr(wanted, name) for name in wanted.model_fields_set})


async def update_one_field(shape: Shape, trial: Trial, size: int) -> Operation:
    config = await open_first_version(shape, trial, size)
    return partial(config.update, field_0=2)


async def publish(shape: Shape, trial: Trial, size: int) -> Operation:
    config = await open_first_version(shape, trial, size)
    return partial(config.publish, config.current.model_validate(shape.document(size, 2)))


async def reload(shape: Shape, trial: Trial, size: int) -> Operation:
    config = await open_first_version(shape, trial, size)
    first = config.version
    # JSON is also YAML. A direct put does not parse the text, so the reader cannot find it in a cache.
    text = json.dumps(shape.document(size, 2))

    async def operation() -> None:
        await trial.elsewhere(trial.other.put(shape.key, text))
        await config.wait_for(lambda _: config.version > first)

    return operation


async def update_among_documents(trial: Trial, size: int) -> Operation:
    service = trial.service()
    configs = [service.config(f"settings-{number}", Tenant, default=Tenant()) for number in range(size)]
    await trial.enter(service)
    rates = count(1)
    return lambda: configs[0].update(rate=next(rates))


async def read_large_document(trial: Trial, size: int) -> Operation:
    store = ConfigStore(trial.client, "settings")
    for version in range(size):
        await store.publish(long_text(100_000, version % 2))
    return store.current


async def open_documents_on_one_base(trial: Trial, size: int) -> Operation:
    service = trial.service()
    for number in range(size):
        service.config(f"settings-{number}", Tenant, default=Tenant(), base="common")

    async def operation() -> None:
        await trial.enter(service)
        await asyncio.sleep(SCHEMA_SECONDS)

    return operation


def row_of(
    prepare: Callable[[Shape, Trial, int], Awaitable[Operation]], shape: Shape, limit: float = LINEAR, reason: str = ""
) -> Row:
    return Row(
        "settings: " + prepare.__name__.replace("_", " "),
        shape.dimension,
        shape.size,
        partial(prepare, shape),
        limit,
        repeats=1,
        counts_bytes=shape.counts_bytes,
        reason=reason,
    )


LINEAR_SHAPES = [
    Shape("scalars in a list", 100, list_of_scalars),
    Shape("scalars in a mapping", 100, mapping_of_scalars),
    Shape("models in a list", 20, list_of_models),
    Shape("models in a mapping", 20, mapping_of_models),
    Shape("bytes of JSON", 30_000, long_text, counts_bytes=True),
    Shape("entries of YAML", 10, mapping_of_scalars, key="settings.yaml"),
]
NEW_FIELD = Shape("models with an unknown field", 20, partial(mapping_of_models, region="eu"))
FIELDS = Shape("fields", 50, fields, model_with_fields)
CHANGED_FIELDS = Shape("changed fields", 10, fields, model_with_fields)
UNKNOWN_NAMES = Shape("fields, a fifth of them unknown", 10, fields, lambda size: model_with_fields(size * 4 // 5))

ROWS = [
    *(row_of(prepare, shape) for shape in LINEAR_SHAPES for prepare in (update, publish, reload)),
    row_of(update, NEW_FIELD),
    row_of(publish, NEW_FIELD._replace(size=50), 19, "The writer searches all unknown fields for each model."),
    row_of(reload, NEW_FIELD),
    row_of(update_one_field, FIELDS),
    row_of(reload, FIELDS),
    row_of(update, CHANGED_FIELDS, 52, "The writer visits all fields for each changed one."),
    row_of(publish, CHANGED_FIELDS._replace(size=20), 30, "The writer visits all fields for each changed one."),
    row_of(reload, UNKNOWN_NAMES, 80, "Each unknown name is compared with every field, to suggest a spelling."),
    Row("settings: update", "documents", 20, update_among_documents),
    Row("settings: read 100 KB", "versions in the history", 5, read_large_document, counts_bytes=True),
    Row(
        "settings: first start",
        "documents on one base",
        2,
        open_documents_on_one_base,
        limit=40,
        requests_limit=32,
        repeats=1,
        reason="The documents race to add their fields to the base's schema.",
    ),
]
