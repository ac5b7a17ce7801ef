"""Compares two versions of a module, and finds the statements that a test must reach to notice a difference."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from copy import copy
from dataclasses import dataclass, field
from itertools import zip_longest

from tests.campaigns.mutation.probes import Function, functions, probes_of
from tests.tools.release_check.syntax import BLOCKS, remove_docstrings


@dataclass
class Differences:
    """What differs between two versions of some modules. Comments, docstrings and layout do not count.

    Attributes:
        functions: The names of the functions that were added, edited or deleted.
        probes: For each probe in either version of those functions, whether the difference begins there.
        modules: The modules that differ in a way that can affect all their functions, for example in a constant.
    """

    functions: set[str] = field(default_factory=set)
    probes: dict[str, bool] = field(default_factory=dict)
    modules: set[str] = field(default_factory=set)

    def add(self, module: str, old_source: str, new_source: str) -> None:
        """Add the differences of one module. A source is empty if the module does not exist in that version."""
        old_tree, new_tree = ast.parse(old_source, module), ast.parse(new_source, module)
        remove_docstrings(old_tree)
        remove_docstrings(new_tree)
        if ast.dump(old_tree) == ast.dump(new_tree):
            return
        old, new = functions(module, old_tree), functions(module, new_tree)
        changed = {name for name in old | new if _dump(old.get(name)) != _dump(new.get(name))}
        self.functions |= changed
        for name in changed:
            self._add_probes(name, old.get(name), new.get(name))
            self._add_probes(name, new.get(name), old.get(name))
        # A new method may override an inherited one, so that unchanged code calls it.
        has_new_method = any("." in name.partition(":")[2] for name in new.keys() - old.keys())
        old_imports, new_imports = _imports(old_tree), _imports(new_tree)
        has_rebound_import = any(new_imports.get(name, origin) != origin for name, origin in old_imports.items())
        if not changed or has_new_method or has_rebound_import or _outline(old_tree) != _outline(new_tree):
            self.modules.add(module)

    def affects(self, probe: str) -> bool:
        """Return whether a test that has reached a probe can notice a difference."""
        function = probe.partition(" ")[0]
        if function.partition(":")[0] in self.modules:
            return True
        # The probe may come from an index of an older version of the function. Such a probe cannot be compared, so it
        # counts as affected if its function has changed.
        return self.probes.get(probe, function in self.functions)

    def _add_probes(self, name: str, function: Function | None, other: Function | None) -> None:
        if function is None:
            return
        is_comparable = other is not None and _header(function) == _header(other)
        first = set(_first_differences(function, other)) if is_comparable else {function}
        for node, probe in probes_of(name, function).items():
            self.probes[probe.name] = node in first or function in first


def _dump(function: Function | None) -> str:
    return "" if function is None else ast.dump(function)


def _clauses(node: ast.AST) -> list[ast.AST]:
    return [*getattr(node, "handlers", ()), *getattr(node, "cases", ())]


def _header(node: ast.AST) -> str:
    """Describe a statement and its ``except`` or ``case`` clauses, without the statements in their blocks."""
    bare = copy(node)
    for name in BLOCKS:
        setattr(bare, name, [])
    return " ".join([ast.dump(bare), *map(_header, _clauses(node))])


def _first_differences(node: ast.AST, other: ast.AST) -> Iterator[ast.AST]:
    """Yield the first statement of each block that differs from its counterpart. The two headers must be equal.

    The rest of such a block does not matter, because a test can only reach it through that statement.
    """
    for name in ("body", "orelse", "finalbody"):
        block = getattr(node, name, [])
        for statement, counterpart in zip_longest(block, getattr(other, name, [])):
            if statement is None:
                yield block[-1] if block else node
                break
            if counterpart is None or _header(statement) != _header(counterpart):
                yield statement
                break
            yield from _first_differences(statement, counterpart)
    for clause, counterpart in zip(_clauses(node), _clauses(other), strict=True):
        yield from _first_differences(clause, counterpart)


def _imports(tree: ast.Module) -> dict[str, tuple[str | None, str]]:
    """Return the origin of each imported name."""
    statements = (node for node in ast.walk(tree) if isinstance(node, ast.Import | ast.ImportFrom))
    return {
        alias.asname or alias.name: (getattr(statement, "module", None), alias.name)
        for statement in statements
        for alias in statement.names
    }


def _outline(node: ast.AST) -> list[str]:
    """Describe the statements outside functions. Imports are left out, because most edits of functions change them."""
    outline = [_header(node)]
    for name in BLOCKS:
        for child in getattr(node, name, ()):
            if not isinstance(child, Function | ast.Import | ast.ImportFrom):
                outline += _outline(child)
    return outline
