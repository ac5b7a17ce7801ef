"""Keeps the import paths of earlier releases working after a module has moved.

Importing the old path of a module gives the current module. That of a package gives a forwarder, which yields the same
objects. ``recipes`` has its own table and uses the same finder.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from types import CodeType, ModuleType

MOVED: dict[str, str] = {
    "kvserver.api.contention": "kvserver.api.wait_queue",
    "kvserver.api.signed_tokens": "kvserver.api.jwt_tokens",
    "kvserver.api.times": "kvserver.api.revision_times",
    "kvserver.api.timing": "kvserver.api.call_metrics",
    "kvserver.backups": "kvserver.node.scheduled_backups",
    "kvserver.certificates": "kvserver.commands.cert",
    "kvserver.cluster.addresses": "kvserver.cluster.bootstrap.addresses",
    "kvserver.cluster.arrival": "kvserver.cluster.bootstrap.bootstrapper",
    "kvserver.cluster.attendant": "kvserver.cluster.manager",
    "kvserver.cluster.authorities": "kvserver.cluster.ca",
    "kvserver.cluster.channel": "kvserver.cluster.bootstrap.join_channel",
    "kvserver.cluster.contacts": "kvserver.cluster.autopilot.failure_detector",
    "kvserver.cluster.formation": "kvserver.cluster.bootstrap.formation",
    "kvserver.cluster.healing": "kvserver.cluster.autopilot.healer",
    "kvserver.cluster.home": "kvserver.cluster.bootstrap.cluster_dir",
    "kvserver.cluster.ledger": "kvserver.cluster.pki.trust_ledger",
    "kvserver.cluster.policy": "kvserver.cluster.autopilot.policy",
    "kvserver.cluster.registrar": "kvserver.cluster.join_server",
    "kvserver.cluster.restoring": "kvserver.cluster.bootstrap.initial_state",
    "kvserver.cluster.signer": "kvserver.cluster.pki.signer",
    "kvserver.cluster.tokens": "kvserver.cluster.bootstrap.join_tokens",
    "kvserver.cluster.upkeep": "kvserver.cluster.pki.cert_renewer",
    "kvserver.config.joining": "kvserver.config.join_flags",
    "kvserver.config.misconfiguration": "kvserver.config.misparsed_paths",
    "kvserver.config.misread": "kvserver.config.misparsed_paths",
    "kvserver.console": "kvserver.commands.console",
    "kvserver.duties": "kvserver.system.background_tasks",
    "kvserver.flags": "kvserver.config.flag_parsing",
    "kvserver.interop": "kvserver.bbolt",
    "kvserver.interop.buckets": "kvserver.bbolt.buckets",
    "kvserver.interop.contents": "kvserver.bbolt.contents",
    "kvserver.interop.etcd_log": "kvserver.bbolt.etcd_log",
    "kvserver.interop.history": "kvserver.bbolt.history",
    "kvserver.interop.pages": "kvserver.bbolt.pages",
    "kvserver.interop.reader": "kvserver.bbolt.reader",
    "kvserver.interop.writer": "kvserver.bbolt.writer",
    "kvserver.mvcc.execution": "kvserver.mvcc.txn_execution",
    "kvserver.mvcc.ordered": "kvserver.mvcc.ordered_keys",
    "kvserver.mvcc.watchers": "kvserver.mvcc.watcher_index",
    "kvserver.node.core.auto_compaction": "kvserver.node.core.retention_compaction",
    "kvserver.node.core.database": "kvserver.node.core.backup_stream",
    "kvserver.node.core.execution": "kvserver.node.core.applier",
    "kvserver.node.core.formats": "kvserver.node.core.log_records",
    "kvserver.node.core.sightings": "kvserver.node.core.revision_time_index",
    "kvserver.node.leases": "kvserver.node.lease_renewal",
    "kvserver.node.request_times": "kvserver.node.request_latency",
    "kvserver.node.shell.delays": "kvserver.node.shell.stalls",
    "kvserver.node.start.founding": "kvserver.node.start.bootstrap",
    "kvserver.node.start.pairing": "kvserver.node.start.wal_pairing",
    "kvserver.node.users": "kvserver.node.authorization",
    "kvserver.peer.survey": "kvserver.peer.member_list",
    "kvserver.processes": "kvserver.system.processes",
    "kvserver.runtime": "kvserver.system.runtime",
    "kvserver.security.failures": "kvserver.security.handshake_errors",
    "kvserver.security.names": "kvserver.security.hostnames",
    "kvserver.security.tls_machine": "kvserver.security.tls_connection",
    "kvserver.security.turns": "kvserver.security.handshake_throttle",
    "kvserver.storage.frame": "kvserver.storage.wal_format",
    "kvserver.storage.segment": "kvserver.storage.wal_verification",
    "kvserver.supervisor": "kvserver.system.sd_notify",
    "kvserver.systemd": "kvserver.commands.systemd_unit",
    "kvserver.textfile": "kvserver.system.textfile",
    "kvserver.web.direct": "kvserver.web.http1_fast_path",
    "kvserver.web.pages": "kvserver.web.status_pages",
    "kvserver.web.site": "kvserver.web.routing",
    "kvserver.web.slices": "kvserver.web.json_streaming",
    "kvserver.windows": "kvserver.system.windows",
    "kvserver.wire.answer_blocks": "kvserver.wire.response_encoding",
    "kvserver.wire.answering": "kvserver.wire.responses",
    "kvserver.wire.awake": "kvserver.wire.busy_poll",
    "kvserver.wire.client_machine": "kvserver.wire.client_connection",
    "kvserver.wire.faults": "kvserver.wire.errors",
    "kvserver.wire.headers": "kvserver.wire.hpack_decoder",
    "kvserver.wire.machine": "kvserver.wire.http2_connection",
    "kvserver.wire.request_heads": "kvserver.wire.request_headers",
    "kvserver.wire.server_machine": "kvserver.wire.server_connection",
}
"""Released import path to current module."""


class ForwardingModule(ModuleType):
    """A package under its old path. Writes are forwarded too, so ``mock.patch`` works with either path."""

    __target__: ModuleType

    @property
    def __dict__(self) -> dict[str, object]:  # type: ignore[override]
        # pytest's monkeypatch looks here for the value to restore, and would otherwise delete the attribute.
        return vars(self.__target__)

    def __getattr__(self, name: str) -> object:
        if name == "__all__" and not hasattr(self.__target__, name):
            return [name for name in vars(self.__target__) if not name.startswith("_")]
        return getattr(self.__target__, name)

    def __setattr__(self, name: str, value: object) -> None:
        is_old_submodule = (
            isinstance(value, ModuleType)
            and value is sys.modules.get(f"{self.__name__}.{name}")
            and value.__name__ != f"{self.__target__.__name__}.{name}"
        )
        if name.startswith("__") or is_old_submodule:  # set by the import system
            super().__setattr__(name, value)
        else:
            setattr(self.__target__, name, value)

    def __delattr__(self, name: str) -> None:
        delattr(self.__target__, name)

    def __dir__(self) -> list[str]:
        return dir(self.__target__)


class MovedModuleFinder:
    """An import hook for the old paths of one top-level package.

    A path that is not in the table follows its package, with or without its leading underscore. So one entry for
    ``recipes.ctl`` also covers ``recipes.ctl.cli`` and ``recipes.ctl.admin._plan``.

    Args:
        moved: Old path to current module.
    """

    def __init__(self, moved: Mapping[str, str]) -> None:
        self._moved = moved
        self._prefixes = tuple({f"{name.partition('.')[0]}." for name in moved})

    def install(self) -> None:
        """Add the hook behind the standard ones, so it is consulted only for modules that have no file."""
        sys.meta_path.append(self)
        sys.meta_path.insert(0, _LeftoverFolderFinder(self))

    def current_name(self, name: str) -> str | None:
        """Return where a module is if it has moved, without checking that it exists."""
        if not name.startswith(self._prefixes):
            return None
        if name in self._moved:
            return self._moved[name]
        parent, _, last = name.rpartition(".")
        if isinstance(package := sys.modules.get(parent), ForwardingModule):
            if not hasattr(package.__target__, "__path__"):
                return None
            parent = package.__target__.__name__
        if "." in parent and not last.startswith("__"):
            last = last.removeprefix("_")
        current = f"{parent}.{last}"
        return None if current == name else current

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return a spec for an old path. Its origin is the current file, which ``python -m`` puts into ``sys.argv``."""
        current = self.current_name(name)
        spec = None if current is None else _spec_of(current)
        if spec is None:
            return None
        is_package = spec.submodule_search_locations is not None
        return ModuleSpec(name, self, origin=spec.origin, loader_state=spec, is_package=is_package)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        """Import the current module and return its forwarder."""
        module = ForwardingModule(spec.name)
        module.__target__ = import_module(spec.loader_state.name)
        module.__path__ = []  # with the path of a target package, its submodules would be loaded a second time
        return module

    def exec_module(self, module: ModuleType) -> None:
        """Replace the forwarder with the current module, unless it has submodules to forward."""
        prefix = f"{module.__name__}."
        if not hasattr(module.__target__, "__path__") and not any(name.startswith(prefix) for name in self._moved):
            sys.modules[module.__name__] = module.__target__

    def get_code(self, name: str) -> CodeType | None:
        """Return the current module's code, for ``python -m`` with an old path."""
        if (spec := self.find_spec(name, None)) is None:
            return None
        code: CodeType | None = spec.loader_state.loader.get_code(spec.loader_state.name)
        return code

    def get_resource_reader(self, name: str) -> object:
        """Return the reader of the current package's files, for ``importlib.resources``."""
        if (spec := self.find_spec(name, None)) is None:
            return None
        return spec.loader_state.loader.get_resource_reader(spec.loader_state.name)

    def get_data(self, path: str) -> bytes:
        """Return a file's content, for ``pkgutil.get_data``."""
        with open(path, "rb") as file:
            return file.read()


class _LeftoverFolderFinder:
    """Keeps the leftover folder of a moved package from hiding its alias.

    When a checkout is updated, git keeps a folder that still contains ``__pycache__``. The standard finder would import
    it as an empty namespace package, so this one runs first.
    """

    def __init__(self, aliases: MovedModuleFinder) -> None:
        self._aliases = aliases

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if self._aliases.current_name(name) is None:
            return None
        spec = PathFinder.find_spec(name, path)
        is_namespace_package = spec is not None and spec.origin is None
        return self._aliases.find_spec(name, path) if is_namespace_package else None


def _spec_of(name: str) -> ModuleSpec | None:
    from importlib.util import find_spec  # Only programs that use an old path pay for this import.

    return find_spec(name)
