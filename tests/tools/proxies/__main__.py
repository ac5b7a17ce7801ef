"""Generates the blocking proxies. Run ``python -m tests.tools.proxies`` after changing a public signature or docstring.

It parses the source instead of inspecting live objects, since the proxies exist to carry annotations and docstrings.
Each public class with an asynchronous API gets a class with the same name and parameters at the same path under
``recipes/sync``; all other names are re-exported. Types translate as follows:

=============================  =======================================  ==========================================
asynchronous                   blocking                                 through
=============================  =======================================  ==========================================
``async def f() -> T``         ``def f() -> T``                         ``run``
``@undone_by``, ``open``       the same, undone after an interrupt      ``acquiring``, ``UndoableCall``
``def f() -> T``, properties   the same                                 ``call``
``async with``, ``async for``  ``with``, ``for``                        ``entering``, ``Within``, ``Stream``
``asyncio.Event``              :class:`~recipes.sync.bridge.Event`      ``wrap``
a value                        the same, serialized by the caller       ``to_value``
a listener                     the same                                 ``as_listener``
an async handler               a plain function                         ``as_handler``
an inline callback             the same                                 ``as_inline``
=============================  =======================================  ==========================================

The blocking ``Service`` is written by hand, and only its methods' docstrings are generated.

A test checks that the committed files match this program's output.
"""

from __future__ import annotations

import ast
import subprocess
import sys
import tempfile
from pathlib import Path

import recipes
from tests.tools.proxies.proxies import GENERATED, ModuleWriter
from tests.tools.proxies.service_docstrings import with_docstrings
from tests.tools.proxies.sources import ROOT, Name, needs_proxy, offered, twin_module

TARGET = ROOT / "recipes" / "sync"

HANDWRITTEN = {"Event": "recipes.sync.bridge", "Service": "recipes.sync.service"}
"""The exports of ``recipes.sync`` that are not generated, with their modules."""


def write_all() -> dict[str, str]:
    """Return the unformatted text of every generated file, by name."""
    modules: dict[str, ModuleWriter] = {}
    texts: dict[str, str] = {}
    waiting = [name for name in sorted(offered()) if needs_proxy(name)]
    known = set(waiting)
    while True:
        for name in waiting:
            modules.setdefault(name[0], ModuleWriter(name[0])).wanted.append(name)
        texts = {path_of(module.name) + ".py": module.write() for module in modules.values()}
        waiting = sorted({proxy for module in modules.values() for proxy in module.proxies} - known)
        if not waiting:
            break
        known |= set(waiting)
    packages = {module.rsplit(".", depth)[0] for module in modules for depth in range(1, module.count("."))}
    texts.update({path_of(package) + "/__init__.py": write_package(package) for package in packages})
    texts["proxy_table.py"] = write_table(known)
    texts["__init__.py"] = write_init(known)
    texts["service.py"] = with_docstrings((TARGET / "service.py").read_text())
    return texts


def path_of(module: str) -> str:
    """Return the path of a module's proxy under ``recipes/sync``, without a suffix."""
    return module.removeprefix("recipes.").replace(".", "/")


def write_package(package: str) -> str:
    """Return the ``__init__.py`` of a proxy package."""
    return f'"""Blocking proxies of :mod:`{package}`. {GENERATED}"""'


def write_table(proxies: set[Name]) -> str:
    """Return the table in which the registry looks up the proxy of a result."""
    table = sorted(f"{module}.{name}" for module, name in proxies)
    return f'"""The asynchronous classes that have a blocking proxy. {GENERATED}"""\n\nPROXIED = frozenset({table})'


def write_init(proxies: set[Name]) -> str:
    """Return ``recipes/sync/__init__.py``, which exports the same names as ``recipes``."""
    package = ast.parse((TARGET / "__init__.py").read_text())
    modules = {name: twin_module(at) if (at, name) in proxies else "recipes" for name, at in recipes._MODULES.items()}
    modules |= HANDWRITTEN
    return "\n".join(
        [
            # The package's docstring is written by hand, so it is copied from the existing file.
            f'"""{ast.get_docstring(package)}\n"""',
            "from __future__ import annotations",
            "from importlib import import_module",
            "from typing import TYPE_CHECKING",
            "import recipes as _recipes",
            "from recipes.sync.proxy_registry import registry as _registry",
            "from recipes.sync.proxy_table import PROXIED as _PROXIED",
            "if TYPE_CHECKING:",
            *(f"    from {module} import {name} as {name}" for name, module in modules.items()),
            "_MODULES = {",
            '    name: __name__ + module.removeprefix("recipes") if f"{module}.{name}" in _PROXIED else module',
            "    for name, module in _recipes._MODULES.items()",
            f"}} | {HANDWRITTEN}",
            '"""Where each name is. A name without a blocking proxy is the one of ``recipes``."""',
            "# A type checker would take a computed `__all__` to be empty.",
            "if not TYPE_CHECKING:",
            "    __all__ = sorted(_MODULES)",
            "def _load_proxy(kind: type) -> type:",
            '    module = import_module(__name__ + kind.__module__.removeprefix("recipes"))',
            "    proxy: type = getattr(module, kind.__name__)",
            "    return proxy",
            "_registry.load = _load_proxy",
            "def __getattr__(name: str) -> object:",
            "    if name not in _MODULES:",
            '        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")',
            "    value: object = getattr(import_module(_MODULES[name]), name)",
            "    globals()[name] = value",
            "    return value",
            "def __dir__() -> list[str]:",
            "    return sorted({*globals(), *_MODULES})",
        ]
    )


def formatted(texts: dict[str, str], directory: Path) -> dict[str, str]:
    """Write files to a directory, format them with ruff, and return their contents."""
    for name, text in texts.items():
        directory.joinpath(name).parent.mkdir(parents=True, exist_ok=True)
        directory.joinpath(name).write_text(text + "\n")
    paths = [str(directory / name) for name in texts]
    ruff = [sys.executable, "-m", "ruff"]
    # Naming our packages makes ruff sort the imports correctly, even those of modules that are not generated yet.
    ours = 'lint.isort.known-first-party = ["kvserver", "recipes"]'
    settings = ["--config", str(ROOT / "pyproject.toml"), "--config", ours, "--quiet"]
    subprocess.run([*ruff, "check", "--fix", "--select", "I,F401,UP,RUF022", *settings, *paths], check=True)
    subprocess.run([*ruff, "format", *settings, *paths], check=True)
    return {name: directory.joinpath(name).read_text() for name in texts}


def written() -> set[str]:
    """Return the generated files currently in the package, including stale ones."""
    paths = [path for path in TARGET.rglob("*.py") if GENERATED in path.read_text().partition("\n")[0]]
    return {path.relative_to(TARGET).as_posix() for path in paths}


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        texts = formatted(write_all(), Path(directory))
    for name in written() - texts.keys():
        TARGET.joinpath(name).unlink()
    for name, text in texts.items():
        TARGET.joinpath(name).parent.mkdir(parents=True, exist_ok=True)
        TARGET.joinpath(name).write_text(text)
