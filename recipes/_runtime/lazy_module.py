"""A module that is imported when one of its names is first read."""

from __future__ import annotations

from importlib import import_module


class LazyModule:
    """Stands for a module. An annotation that names it costs no import until ``typing.get_type_hints`` evaluates it.

    ``importlib.util.LazyLoader`` would put the module into ``sys.modules``, where any code that scans the loaded
    modules triggers the import, and it is not thread-safe on Python 3.11.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, name: str) -> object:
        # Reject names with a leading underscore without importing the module. Tools probe a module's globals for
        # attributes such as `__wrapped__`, and such a probe must not trigger the import.
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(import_module(self._name), name)
