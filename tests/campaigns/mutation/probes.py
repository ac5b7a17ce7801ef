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

MAP_MODULE = "_probe_map"
"""The name under which a workspace has its copy of ``probe_map``."""

_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
_BLOCKS = ("body", "orelse", "finalbody", "handlers", "cases")


@dataclass(frozen=True)
class Probe:
    """A simple statement, or the header of a compound statement or of an exception handler.

    Attributes:
        name: Stays the same until the text of its function changes.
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
            source = (root / module).read_text(encoding="utf-8")
            self.all += [probe for probe, _, _ in _places(module, source, ast.parse(source))]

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
        source = data.decode()
        tree = ast.parse(source)
        places = list(_places(self.name, source, tree))
        for number, (_, block, statement) in enumerate(places, self._first_probe):
            _insert(f"__marks__[{number}] = 1", block, statement)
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
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)


def _places(module: str, source: str, tree: ast.Module) -> Iterator[tuple[Probe, list[ast.stmt], ast.stmt]]:
    """Yield each probe, the block that it belongs in, and the statement that it must precede."""
    lines = source.split("\n")
    for function in _outermost_functions(tree):
        text = "\n".join([module, *lines[function.lineno - 1 : function.end_lineno]])
        digest = hashlib.sha256(text.encode()).hexdigest()[:12]
        for number, (block, node) in enumerate(_descendants(function)):
            if isinstance(node, ast.match_case) or _is_preamble(node):
                continue
            last_line = max(node.lineno, node.body[0].lineno - 1) if hasattr(node, "body") else node.end_lineno
            probe = Probe(f"{digest}:{number}", module, range(node.lineno, last_line + 1))
            yield (probe, node.body, node.body[0]) if isinstance(node, ast.ExceptHandler) else (probe, block, node)


def _children(node: ast.AST) -> Iterator[tuple[list, ast.AST]]:
    for name in _BLOCKS:
        block = getattr(node, name, [])
        for child in block:
            yield block, child


def _descendants(node: ast.AST) -> Iterator[tuple[list, ast.AST]]:
    for block, child in _children(node):
        yield block, child
        yield from _descendants(child)


def _outermost_functions(node: ast.AST) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    for _, child in _children(node):
        if isinstance(child, _FUNCTIONS):
            yield child
        else:
            yield from _outermost_functions(child)
