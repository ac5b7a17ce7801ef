"""Makes every client of a child process log in, unless it names a user; see :mod:`tests.support.as_user`.

Python imports this module at its start. The library is patched only when the program itself imports it, because
gevent's patches and the order of exit hooks depend on the time of that import.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any

LOGIN_VARIABLE = "TESTS_LOGIN"
SETTINGS_MODULE = "recipes.client.transport.settings"


def with_login(initialize: Callable[..., None], login: str) -> Callable[..., None]:
    """Wrap ``ChannelConfig.__init__``, so that a configuration without a user gets the login ``name:password``."""
    user, password = login.split(":")

    def initialize_with_login(config: Any, *args: Any, **options: Any) -> None:
        initialize(config, *args, **options)
        if config.user is None:
            object.__setattr__(config, "user", user)
            object.__setattr__(config, "password", password)

    return initialize_with_login


class _PatchingLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        module.ChannelConfig.__init__ = with_login(module.ChannelConfig.__init__, os.environ[LOGIN_VARIABLE])


class _SettingsFinder:
    def find_spec(self, name: str, path: Any, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name == SETTINGS_MODULE else None
        if spec is not None and spec.origin is not None:
            spec.loader = _PatchingLoader(name, spec.origin)
        return spec


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, _SettingsFinder())
