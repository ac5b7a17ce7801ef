"""Hot reload, through an operator's commands, canary rollouts, and deploys that change the settings model.

- Convergence: each process uses the version intended for it, and its callback has seen that; or it has a problem.
- Commands: an update changes only its field, and is not rejected if all running releases accept the result.
- No false alarm: a process that uses the intended version has no problems.
"""

from __future__ import annotations

import asyncio
import json
import logging
import re
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from random import Random
from typing import Any

from pydantic import BaseModel, Field, create_model

from recipes import ConfigStore
from recipes.errors import ConfigInvalidError
from tests.campaigns.engine_model.fleet import Worker, new_service
from tests.campaigns.engine_model.permissions import Permissions, Revoke
from tests.campaigns.engine_model.script import Deploy, Drain, Kill, Outage, Record, Script, Step, random_script, record
from tests.campaigns.engine_model.simulation import Simulation

KEY = "config/model"

CONVERGE_SECONDS = 30.0

SCHEMA_SECONDS = 0.3
"""How long a new process may take to store its schema."""

OTHER_BASE = re.compile(r"this change starts from (?:version (\d+)|the default)")
"""An update's warning that it edits what the processes use, since they have all rejected the active version."""

Values = dict[str, int]
"""Settings by dotted name."""

DEFAULTS: Values = {"pool": 1, "db.port": 6432, "db.timeout": 5, "plans.free": 1, "plans.pro": 9}


@record
class Release(Record):
    """A settings model: the bound of one field, and whether it has another that is never stored."""

    pool_max: int = 10
    has_flag: bool = False

    def accepts(self, values: Values) -> bool:
        return values["pool"] <= self.pool_max


class Command(Step):
    """A change by the operator, who makes one at a time."""


@record
class Publish(Command):
    """Publish a document with one field, without validation."""

    pool: int = 2


@record
class Set(Command):
    field: str = "pool"
    value: int = 3


@record
class Stage(Command):
    """Start a canary rollout to the first slot."""

    pool: int = 4


class Widen(Command):
    """Extend the rollout to the zone of the first two slots."""


class Promote(Command):
    pass


class Abort(Command):
    pass


@record
class Rollback(Command):
    """Go back by some versions from the active one."""

    versions: int = 0


def generate(seed: int) -> Script:
    occasional = [Publish, Widen, Promote, Abort, Rollback, Rollback, Revoke, Drain, Kill, Outage]
    return random_script(seed, _release, _step, usual=[Set, Stage, Deploy], occasional=occasional)


def _release(rng: Random, previous: Release | None) -> Release:
    return Release(rng.choice([10, 100]), has_flag=rng.random() < 0.5)


def _step(rng: Random, kind: type[Step], at: float) -> Step:
    value = rng.choice([0, 0, 0, 50, 50, 500]) + rng.randint(2, 9)
    if kind is Set:
        return Set(at, rng.choice(["pool", "pool", *DEFAULTS]), value)
    if kind in (Publish, Stage):
        return kind(at, value)
    if kind is Rollback:
        return Rollback(at, rng.randrange(3))
    if kind is Revoke:
        return Revoke(at, rng.choice([0.5, 3, 8]))
    return kind(at)


class Database(BaseModel):
    port: int = 5432
    timeout: int = 30


class Common(BaseModel):
    db: Database = Database(port=DEFAULTS["db.port"], timeout=DEFAULTS["db.timeout"])
    plans: dict[str, int] = {"free": DEFAULTS["plans.free"], "pro": DEFAULTS["plans.pro"]}
    nonce: str = Field(default_factory=lambda: secrets.token_hex(4))


@cache
def _model(release: Release) -> type[Common]:
    flag = {"flag": (bool, False)} if release.has_flag else {}
    return create_model("Settings", __base__=Common, pool=(int, Field(DEFAULTS["pool"], le=release.pool_max)), **flag)


def _values(settings: Any) -> Values:
    plain = settings.model_dump()
    nested = {f"{group}.{name}": value for group in ("db", "plans") for name, value in plain[group].items()}
    return {"pool": settings.pool, **nested}


def _labels(worker: Worker) -> dict[str, str]:
    return {"slot": str(worker.slot), "zone": "a" if worker.slot < 2 else "b"}


@dataclass
class _Canary:
    """A rollout. It cannot be promoted once a publish has made it stale."""

    values: Values
    labels: dict[str, str]
    is_stale: bool = False


class HotReload(Simulation):
    """Keeps what the operator intends, and compares the workers with it."""

    generate = staticmethod(generate)
    warm_up = Script(0, Release(), (Set(0), Stage(0, 50), Revoke(1, 0.5)))

    def __init__(self, script: Script, trace: Callable[[str], None] | None) -> None:
        super().__init__(script, trace)
        self._permissions = Permissions(self)
        self._one_command = asyncio.Lock()
        self._active = DEFAULTS
        self._canary: _Canary | None = None
        self._history: list[tuple[int, Values]] = []
        self._configs: dict[Worker, Any] = {}
        self._notified: dict[Worker, Values] = {}

    # the application

    def declare(self, worker: Worker) -> Any:
        self._permissions.log_in()
        service = new_service(is_blocking=self.script.blocking)
        model = _model(worker.release)
        config = service.config(KEY, model, default=model(), labels=_labels(worker))
        self._configs[worker] = config

        @config.on_change()
        def changed(old: Common, new: Common) -> None:
            self.log(f"uses {_values(new)}")
            if old.nonce != new.nonce:
                self.report("commands/default", f"a reload changes a generated default in {worker.name}")
            if self._notified.get(worker, _values(old)) != _values(old):
                self.report("convergence/callback", f"the callback of {worker.name} has missed {_values(old)}")
            self._notified[worker] = _values(new)

        return service

    # the steps

    async def set_up(self) -> None:
        self._store = ConfigStore(await self._permissions.set_up(), KEY)

    async def take(self, step: Step) -> None:
        match step:
            case Command():
                async with self._one_command:
                    await self._command(step)
            case Revoke():
                await self._permissions.revoke(step)
            case _:
                await super().take(step)

    async def _command(self, step: Command) -> None:
        store = self._store
        canary = self._canary
        match step:
            case Set():
                await self._set(step.field, step.value)
            case Publish():
                self._activate(await store.publish({"pool": step.pool}), DEFAULTS | {"pool": step.pool})
                if canary is not None:
                    canary.is_stale = True
            case Rollback() if self._history:
                version, values = self._history[-1 - step.versions % len(self._history)]
                self._activate(await store.rollback(version), values)
                self._canary = None
            case Stage():
                self._canary = _Canary(DEFAULTS | {"pool": step.pool}, {"slot": "0"})
                await store.stage({"pool": step.pool}, labels=self._canary.labels)
            case Widen() if canary is not None:
                canary.labels = {"zone": "a"}
                await store.widen(labels=canary.labels)
            case Promote() if canary is not None and not canary.is_stale:
                self._activate(await store.promote(), canary.values)
                self._canary = None
            case Abort() if canary is not None:
                await store.abort()
                self._canary = None

    def _activate(self, version: int, values: Values) -> None:
        self.log(f"version {version} is {values}")
        self._active = values
        self._history.append((version, values))

    async def _set(self, field: str, value: int) -> None:
        try:
            version, change = await self._update(field, value)
        except ConfigInvalidError as error:
            self.log(f"the update is rejected: {error}")
            documents = [self._active] if self._canary is None else [self._active, self._canary.values]
            if all(self._must_accept(values | {field: value}) for values in documents):
                self.report("commands/rejected", f"all running releases accept {field}={value}, but {error}")
            return
        self._activate(version, self._active | change)
        if self._canary is not None:
            self._canary.values = self._canary.values | change

    async def _update(self, field: str, value: int) -> tuple[int, Values]:
        """Return the new version and what it sets. If the error advises to set the field's whole group, do that."""
        try:
            return await self._store.update({field: value}), {field: value}
        except ConfigInvalidError as error:
            if "is not stored yet" not in str(error):
                raise
        group = field.partition(".")[0]
        change = {name: old for name, old in self._active.items() if name.startswith(group)} | {field: value}
        members = {name.partition(".")[2]: new for name, new in change.items()}
        return await self._store.update({group: members}), change

    def on_warning(self, record: logging.LogRecord) -> None:
        super().on_warning(record)
        if base := OTHER_BASE.search(record.getMessage()):
            for worker in self.fleet.running:
                if self._intended(worker) is self._active and self._notified.get(worker) == self._active:
                    self.report("commands/base", f"an update discards the version that {worker.name} uses")
            self._active = dict(self._history)[int(base[1])] if base[1] else DEFAULTS

    def _must_accept(self, values: Values) -> bool:
        since = self.world.now - SCHEMA_SECONDS
        recent = [worker for worker in self.fleet.workers if worker.ended_at > since]
        is_known = any(worker.created_at < since for worker in recent) and not self.fleet.had_fault(None, since)
        return is_known and all(worker.release.accepts(values) for worker in recent)

    # the outcome

    async def check_outcome(self) -> None:
        await self.wait_for_fleet()
        await self.converge(self._differences, CONVERGE_SECONDS)

    def _intended(self, worker: Worker) -> Values:
        is_canary = self._canary is not None and self._canary.labels.items() <= _labels(worker).items()
        return self._canary.values if is_canary else self._active

    async def _differences(self) -> dict[str, str]:
        found = {}
        for worker in self.fleet.running:
            intended = self._intended(worker)
            used = _values(await worker.read(self._configs[worker], "current"))
            problems = self.problems(worker)
            if not worker.release.accepts(intended):
                if not problems:
                    found["convergence/silent"] = f"{worker.name} cannot use {intended}, and has no problem"
            elif used != intended:
                found["convergence/version"] = f"{worker.name} uses {used} instead of {intended}"
            elif problems:
                found["false alarm/problem"] = f"{worker.name} has {problems}"
            if self._notified.get(worker, used) != used:
                found["convergence/callback"] = f"the callback of {worker.name} has not seen {used}"
        probe = {"pool": 50}
        report = await self._store.check(json.dumps(probe))
        if self.fleet.release.accepts(probe) == bool(report.problems):
            found["convergence/schema"] = f"the stored schema is not that of {self.fleet.release}"
        return found
