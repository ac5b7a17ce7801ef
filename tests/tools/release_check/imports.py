"""Finds the project's files that a program can execute, by following its imports in the source.

The search errs on the side of too many files. It includes imports inside functions and under ``TYPE_CHECKING``. It also
includes what a string names, because a campaign may start or read it: any module of the tests or examples, and any file
in the folder of the module that has the string.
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
def _mentioned_files(file: str, source: bytes) -> frozenset[str]:
    """Return the paths of all that a module might import, start or read. Most of these paths do not exist."""
    tree = ast.parse(source, file)
    remove_docstrings(tree)
    folder = PurePosixPath(file).parent
    names = set()
    neighbours = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            package = PurePosixPath(file).parts[: -node.level] if node.level else ()
            module = ".".join([*package, *filter(None, [node.module])])
            names |= {f"{module}.{alias.name}" for alias in node.names}
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            names |= {f"{name}.__main__" for name in _NAMED_MODULE.findall(node.value)}
            neighbours.add(f"{folder}/{node.value}")
    return frozenset(neighbours.union(*map(_files_of, names)))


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
            mentioned = _mentioned_files(file, (root / file).read_bytes())
            waiting |= {each for each in mentioned if each in files and each not in found}
    return found
