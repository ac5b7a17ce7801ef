"""Finds the project's files that a program can execute, by following its imports in the source.

The search errs on the side of too many files. It includes imports inside functions and under ``TYPE_CHECKING``, and
any module of the tests or examples that a string names, because a campaign may start that module in a subprocess.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Collection
from functools import cache
from pathlib import Path, PurePosixPath

from tests.tools.release_check.syntax import remove_docstrings

_NAMED_MODULE = re.compile(r"\b(?:tests|examples)(?:\.\w+)+")


@cache
def _mentioned_modules(file: str, source: bytes) -> frozenset[str]:
    """Return the dotted names that a module imports or starts. Some are names within modules, or are not ours."""
    tree = ast.parse(source, file)
    remove_docstrings(tree)
    names = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            package = PurePosixPath(file).parts[: -node.level] if node.level else ()
            module = ".".join([*package, *filter(None, [node.module])])
            names |= {f"{module}.{alias.name}" for alias in node.names}
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            names |= {f"{name}.__main__" for name in _NAMED_MODULE.findall(node.value)}
    return frozenset(names)


def _files_of(name: str) -> set[str]:
    """Return the paths at which a dotted name's module and its parent packages could be."""
    path = PurePosixPath(*name.split("."))
    return {file for each in (path, *path.parents[:-1]) for file in (f"{each}.py", f"{each}/__init__.py")}


def files_of_program(root: Path, module: str, files: Collection[str]) -> set[str]:
    """Return those of the files that ``python -m module`` can use.

    If the module is a package, that includes everything in its folder except tests and pages. A campaign loads some of
    those files by their paths, such as its fuzzing targets or its Go sources.
    """
    folder = module.replace(".", "/") + "/"
    own = {file for file in files if file.startswith(folder) and not re.search(r"/test_\w+\.py$|\.md$", file)}
    waiting = own | _files_of(module).intersection(files)
    found = set()
    while waiting:
        file = waiting.pop()
        found.add(file)
        if file.endswith(".py"):
            for name in _mentioned_modules(file, (root / file).read_bytes()):
                waiting |= {each for each in _files_of(name) if each in files and each not in found}
    return found
