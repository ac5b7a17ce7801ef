"""Finds the stored settings that the previous release reads, and that this one would not."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from recipes._runtime.denied_requests import if_permitted
from recipes._runtime.kvctl_command import kvctl_command
from recipes.client.client import Client
from recipes.config.admin.stored_models import (
    StoredModels,
    ignored_fields,
    is_stored,
    layout_in,
    layouts_read_by,
    read_models,
)
from recipes.config.documents.document import Raw
from recipes.config.hot_config import HotConfig
from recipes.config.internals import keys_read_by
from recipes.ctl.admin.plan.findings import Finding, Plan, listed
from recipes.ctl.inventory.configurations import configuration_keys
from recipes.service.worker_info import read_workers


class SettingsCheck:
    """Compares a service's configurations with the reader records of its running processes.

    Args:
        configs: The configurations that this release declares.
        names: The service's name, and its previous one if it was renamed.
    """

    def __init__(self, plan: Plan, client: Client, configs: Sequence[HotConfig[Any]], names: Collection[str]) -> None:
        self._plan = plan
        self._client = client
        self._configs = configs
        self._names = names
        self._declared = {layout for config in configs for layout in layouts_read_by(config)}
        self._models: dict[str, StoredModels] = {}

    async def run(self, versions: Mapping[HotConfig[Any], Sequence[Raw]]) -> None:
        """Add the warnings. ``versions`` has what the start would load for each configuration that it can load."""
        plan = self._plan
        keys = {key for key, _ in self._declared}
        with plan.looking_for_warnings("the keys of the previous release's settings"):
            keys.update(await configuration_keys(self._client))
        for key in sorted(keys):
            with plan.looking_for_warnings(f"the readers of configuration {key}"):
                self._models[key] = await read_models(self._client, key, self._names)
        with plan.looking_for_warnings("the settings of the previous release"):
            is_running = await self._is_running()
            # While the service is running, ignore the models of stopped processes, because they are not the deployed
            # ones.
            if is_running:
                self._models = {key: one._replace(stopped=()) for key, one in self._models.items()}
            await self._check_keys()
            await self._check_fields(versions)

    async def _is_running(self) -> bool:
        if any(one.deployed for one in self._models.values()):
            return True
        return any([await if_permitted(read_workers(self._client, name), []) for name in self._names])

    async def _check_keys(self) -> None:
        # Warn about a key that only the previous release reads, but only if a declared configuration has changed its
        # keys. If no configuration has changed its keys, the key may belong to a module that the plan did not import.
        has_other_keys = not all(map(self._runs_with_same_keys, self._configs))
        declared_keys = {key for key, _ in self._declared}
        uncertain = []
        for key, models in self._models.items():
            # If a deployed process stored no schema, it is unknown whether it reads the key as a document or as a tree.
            # The key is still declared, so assume that nothing has changed.
            if key in declared_keys and not all(models.deployed):
                continue
            for layout in sorted({layout_in(schema) for schema in models.deployed or models.stopped}):
                if (key, layout) in self._declared or not await is_stored(self._client, key, layout):
                    continue
                if models.is_in_namespace and (has_other_keys or key in declared_keys):
                    self._warn_of_key(key, layout)
                else:
                    uncertain.append(key)
        if uncertain:
            self._plan.skip(
                "the keys of the previous release's settings",
                f"the planned module does not read {listed(uncertain)}, which the previous release may read",
            )

    def _runs_with_same_keys(self, config: HotConfig[Any]) -> bool:
        """Return whether some process has a configuration with exactly the keys of this one."""
        keys_by_reader: dict[str, set[str]] = {}
        for key, models in self._models.items():
            for reader in models.readers:
                keys_by_reader.setdefault(reader, set()).add(key)
        return set(keys_read_by(config)) in keys_by_reader.values()

    def _warn_of_key(self, key: str, layout: str) -> None:
        effect = f"the running release reads this {layout}, and this release would not"
        remedy = "Keep reading it, or store its values where this release reads them. To see them:"
        flags = ["--tree"] if layout == "tree" else []
        command = kvctl_command("config get", key, flags=flags, namespace=self._client.namespace)
        self._plan.warn(Finding("config_unread", f"configuration {key}", effect, remedy, (command,)))

    async def _check_fields(self, versions: Mapping[HotConfig[Any], Sequence[Raw]]) -> None:
        for key, dropped, uncertain in await ignored_fields(versions, self._models):
            if dropped:
                effect = f"this release would ignore the stored {listed(dropped)}, which the running release reads"
                remedy = "After a rename, accept the old name with validation_alias=AliasChoices(NEW, OLD)."
                self._plan.warn(Finding("setting_ignored", f"configuration {key}", effect, remedy, count=len(dropped)))
            if uncertain:
                self._plan.skip(
                    f"the fields of configuration {key}",
                    f"this release would ignore the stored {listed(uncertain)}, which the previous one may read",
                )
