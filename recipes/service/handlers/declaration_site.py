"""Which import made a declaration.

Python runs a file again if it is imported under a second name, as ``uvicorn.run("main:app")`` does with ``__main__``,
or after its first import failed. A service from another module then sees each of the file's declarations twice.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from types import FrameType
from typing import Any

_is_including = ContextVar("recipes_is_including", default=False)


@contextmanager
def including() -> Iterator[None]:
    """Mark the sites of the declarations that the block imports for a service's ``include``."""
    token = _is_including.set(True)
    try:
        yield
    finally:
        _is_including.reset(token)


@dataclass(frozen=True, slots=True, eq=False)
class DeclarationSite:
    """The module-level statement that made a declaration, directly or through a function that it called.

    Attributes:
        is_included: Whether its module was imported only because of a service's ``include``.
    """

    file: str = ""
    line: int = 0
    namespace: dict[str, Any] = field(default_factory=dict, repr=False)
    is_included: bool = False

    @classmethod
    def current(cls) -> DeclarationSite:
        """Return the site of the running statement. It is empty on a thread that is not importing anything."""
        frame: FrameType | None = sys._getframe()
        while frame is not None and frame.f_code.co_name != "<module>":
            frame = frame.f_back
        if frame is None:
            return cls()
        return cls(frame.f_code.co_filename, frame.f_lineno, frame.f_globals, _is_including.get())

    @property
    def imported_module(self) -> str | None:
        """The name of the module that was being imported, or None for the main program."""
        name: str | None = self.namespace.get("__name__")
        return None if name == "__main__" or self.namespace.get("__spec__") is None else name

    def repeats(self, earlier: DeclarationSite) -> bool:
        """Return whether this is the same statement in another import of the same file."""
        is_other_import = self.line == earlier.line and self.namespace is not earlier.namespace
        if not self.file or not is_other_import:
            return False
        return os.path.realpath(self.file) == os.path.realpath(earlier.file)
