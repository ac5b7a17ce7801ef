"""Compiles the product with a probe before each statement of its functions, to find the tests that execute it.

A probe is one assignment to :mod:`tests.campaigns.mutation.probe_map`. Unlike the trace function of a coverage tool, it
calls nothing, and needs no setup in threads and child processes. Only the bytecode cache gets the probes, so
source files and line numbers stay as they are.
"""

from __future__ import annotations

import ast
import hashlib
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.machinery import SourceFileLoader
from importlib.util import cache_from_source
from pathlib import Path
from types import CodeType

from tests.campaigns.mutation import probe_map
from tests.campaigns.mutation.areas import product_modules
from tests.tools.release_check.syntax import BLOCKS, is_docstring, remove_docstrings

MAP_MODULE = "_probe_map"
"""The name under which a workspace has its copy of ``probe_map``."""

Function = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True)
class Probe:
    """A simple statement, or the header of a compound statement or of an exception handler.

    Attributes:
        name: Its function's name, a hash of that function's code, and a number, separated by spaces.
    """

    name: str
    module: str
    lines: range


class Probes:
    """The probes of all modules in a directory. A probe's position in ``all`` is that of its byte in the map."""

    def __init__(self, root: Path) -> None:
        self.all: list[Probe] = []
        self._root = root
        self._first: dict[str, int] = {}
        for module in product_modules(root):
            self._first[module] = len(self.all)
            tree = ast.parse((root / module).read_bytes(), module)
            remove_docstrings(tree)
            for name, function in functions(module, tree).items():
                self.all += probes_of(name, function).values()

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Make processes that start during the block import the modules with their probes."""
        shutil.copy(probe_map.__file__, self._root / f"{MAP_MODULE}.py")
        try:
            self._remove_bytecode()
            for module, first in self._first.items():
                _ProbingLoader(self._root, module, first).get_code(module)  # This writes the bytecode cache.
            yield
        finally:
            self._remove_bytecode()

    def _remove_bytecode(self) -> None:
        for module in self._first:
            Path(cache_from_source(str(self._root / module))).unlink(missing_ok=True)


class _ProbingLoader(SourceFileLoader):
    def __init__(self, root: Path, module: str, first_probe: int) -> None:
        super().__init__(module, str(root / module))
        self._first_probe = first_probe

    def source_to_code(self, data: bytes, path: str) -> CodeType:
        tree = ast.parse(data)
        places = [place for function in functions(self.name, tree).values() for place in _places(function)]
        for number, (block, node) in enumerate(places, self._first_probe):
            place = (node.body, node.body[0]) if isinstance(node, ast.ExceptHandler) else (block, node)
            _insert(f"__marks__[{number}] = 1", *place)
        if places:
            first = next(statement for statement in tree.body if not _is_preamble(statement))
            _insert(f"from {MAP_MODULE} import marks as __marks__", tree.body, first)
        return compile(tree, path, "exec", dont_inherit=True)


def _insert(code: str, block: list[ast.stmt], before: ast.stmt) -> None:
    inserted = ast.parse(code).body[0]
    for node in ast.walk(inserted):
        ast.copy_location(node, before)
    block.insert(block.index(before), inserted)


def _is_preamble(statement: ast.AST) -> bool:
    """Return whether it is a docstring or a ``__future__`` import, before which nothing may stand."""
    if isinstance(statement, ast.ImportFrom):
        return statement.module == "__future__"
    return is_docstring(statement)


def functions(module: str, tree: ast.Module) -> dict[str, Function]:
    """Return a module's outermost functions by a unique name, such as ``recipes/locks/lock.py:Lock.acquire``."""
    found: dict[str, Function] = {}
    for qualified_name, function in _outermost_functions(tree, f"{module}:"):
        # Overloads, and the getter and setter of a property, share a name.
        while qualified_name in found:
            qualified_name += "'"
        found[qualified_name] = function
    return found


def probes_of(name: str, function: Function) -> dict[ast.AST, Probe]:
    """Return the probe of each statement and exception handler in a function whose docstrings have been removed."""
    module = name.partition(":")[0]
    digest = hashlib.sha256(ast.dump(function).encode()).hexdigest()[:12]
    probes = {}
    for number, (_, node) in enumerate(_places(function)):
        body = getattr(node, "body", None)
        last_line = max(node.lineno, body[0].lineno - 1) if body else node.end_lineno
        probes[node] = Probe(f"{name} {digest} {number}", module, range(node.lineno, last_line + 1))
    return probes


def _children(node: ast.AST) -> Iterator[tuple[list, ast.AST]]:
    for name in BLOCKS:
        block = getattr(node, name, [])
        for child in block:
            yield block, child


def _places(node: ast.AST) -> Iterator[tuple[list, ast.AST]]:
    """Yield each statement and exception handler below a node, with the block that contains it."""
    for block, child in _children(node):
        if not isinstance(child, ast.match_case) and not is_docstring(child):
            yield block, child
        yield from _places(child)


def _outermost_functions(node: ast.AST, prefix: str) -> Iterator[tuple[str, Function]]:
    for _, child in _children(node):
        if isinstance(child, Function):
            yield prefix + child.name, child
        elif isinstance(child, ast.ClassDef):
            yield from _outermost_functions(child, f"{prefix}{child.name}.")
        else:
            yield from _outermost_functions(child, prefix)
