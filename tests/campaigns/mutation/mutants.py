"""Derives mutants from the bodies of a module's functions.

Log calls, error texts, annotations and assertions are left alone. So are constants and defaults, which are tuning
decisions or are checked by the record of the public API.
"""

from __future__ import annotations

import ast
import difflib
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property

from cosmic_ray.ast import ast_nodes
from cosmic_ray.mutating import mutate_code
from cosmic_ray.operators.operator import Example, Operator
from cosmic_ray.operators.provider import OperatorProvider
from parso.python.tree import Keyword
from parso.tree import NodeOrLeaf

from tests.campaigns.mutation.masking import parse_masked, unmask

Position = tuple[int, int]

_LOG_METHODS = {"debug", "info", "warning", "error", "exception", "critical", "log"}
_COMPOUND_STATEMENTS = {"suite", "if_stmt", "while_stmt", "for_stmt", "try_stmt", "with_stmt"}

_UNRAISED_ERROR = "\n\nclass CosmicRayTestingException(Exception):\n    pass\n"
"""Cosmic Ray disables an exception handler by making it catch this name."""


class RemoveStatement(Operator):
    """Replaces a statement with ``pass``. Cosmic Ray has no such operator, but a forgotten step is a common bug.

    Assignments that create a variable or an attribute stay, because every test would fail without them.
    """

    def mutation_positions(self, node: NodeOrLeaf) -> Iterator[tuple[Position, Position]]:
        if node.type == "simple_stmt" and _is_removable(node.children[0]):
            yield node.start_pos, node.end_pos

    def mutate(self, node: NodeOrLeaf, index: int) -> NodeOrLeaf:
        node.children[0] = Keyword("pass", node.start_pos, prefix=node.get_first_leaf().prefix)
        return node

    @classmethod
    def examples(cls) -> tuple[Example, ...]:
        return (Example("close()\n", "pass\n"),)


def _is_removable(statement: NodeOrLeaf) -> bool:
    if statement.type == "keyword":
        return statement.value in ("return", "raise", "break", "continue")
    if statement.type != "expr_stmt":
        return statement.type in ("atom_expr", "raise_stmt", "del_stmt")
    target, sign = statement.children[:2]
    if sign.type == "annassign":
        return False
    function = statement.search_ancestor("funcdef")
    is_update = target.type == "atom_expr" and function is not None and function.name.value != "__init__"
    return is_update or sign.value != "="


_COSMIC_RAY_OPERATORS = (
    "AddNot",
    "ReplaceUnaryOperator_Delete_Not",
    "ReplaceAndWithOr",
    "ReplaceOrWithAnd",
    "ReplaceTrueWithFalse",
    "ReplaceFalseWithTrue",
    "ReplaceBreakWithContinue",
    "ReplaceContinueWithBreak",
    "ExceptionReplacer",
    "NumberReplacer",
    "ZeroIterationForLoop",
    *(f"ReplaceComparisonOperator_{pair}" for pair in ("Lt_LtE", "LtE_Lt", "Gt_GtE", "GtE_Gt", "Eq_NotEq", "NotEq_Eq")),
    *(f"ReplaceBinaryOperator_{pair}" for pair in ("Add_Sub", "Sub_Add", "Mul_Div", "Div_Mul", "FloorDiv_Mul")),
)
"""The library pairs every operator with every other. Most of those mutants, such as ``a << b`` for ``a + b``, fail at
their first use, and would inflate the score."""

OPERATORS: dict[str, Operator] = {
    **{name: OperatorProvider()[name]() for name in _COSMIC_RAY_OPERATORS},
    "RemoveStatement": RemoveStatement(),
}


@dataclass(frozen=True)
class Mutant:
    """One change to a module.

    Attributes:
        name: Identifies it also after other functions have changed: the module, function, operator and a number.
        lines: A test that executes any of these lines reaches the change.
        occurrence: Counts the operator's matches in the whole module, as Cosmic Ray does.
    """

    name: str
    module: str
    lines: range
    operator: str
    occurrence: int
    original: str = field(repr=False)

    def source(self) -> str:
        """Return the module with the change."""
        return self._mutated + _UNRAISED_ERROR

    def compiles(self) -> bool:
        """Return whether it is valid Python. Cosmic Ray's negation of an assignment expression is not."""
        try:
            ast.parse(self._mutated)
        except SyntaxError:
            return False
        return True

    def change(self) -> str:
        """Return the changed lines, as in a diff without indentation."""
        diff = difflib.unified_diff(self.original.splitlines(), self._mutated.splitlines(), n=0)
        return "\n".join(f"{line[0]} {' '.join(line[1:].split())}" for line in list(diff)[3:] if line[0] in "+-")

    @cached_property
    def _mutated(self) -> str:
        masked = parse_masked(self.module, self.original).get_code()
        return unmask(mutate_code(masked, OPERATORS[self.operator], self.occurrence), self.original)


def mutants_of(module: str, source: str) -> Iterator[Mutant]:
    """Yield all mutants of a module."""
    occurrences: Counter[str] = Counter()
    in_function: Counter[str] = Counter()
    for node in ast_nodes(parse_masked(module, source)):
        for name, operator in OPERATORS.items():
            for (line, _), _ in operator.mutation_positions(node):
                occurrences[name] += 1
                if _is_behaviour(node):
                    place = f"{module}:{_function_name(node)}:{name}"
                    in_function[place] += 1
                    yield Mutant(
                        name=f"{place}:{in_function[place]}",
                        module=module,
                        lines=_executed_lines(node, line),
                        operator=name,
                        occurrence=occurrences[name] - 1,
                        original=source,
                    )


def _lineage(node: NodeOrLeaf) -> Iterator[NodeOrLeaf]:
    """Yield a node and its ancestors."""
    while node is not None:
        yield node
        node = node.parent


def _function_name(node: NodeOrLeaf) -> str:
    names = [each.name.value for each in _lineage(node) if each.type in ("funcdef", "classdef")]
    return ".".join(reversed(names))


def _is_behaviour(node: NodeOrLeaf) -> bool:
    """Return whether a node is in a function's body, and is not part of a text, an annotation or an assertion."""
    for each in _lineage(node):
        parent = each.parent
        if parent is None or each.type == "assert_stmt" or parent.type == "raise_stmt" or _is_log_call(each):
            return False
        if parent.type == "annassign" and each is parent.children[1]:
            return False
        if parent.type == "funcdef":
            return each.type == "suite" and parent.name.value != "__repr__"
    return False


def _is_log_call(node: NodeOrLeaf) -> bool:
    if node.type != "simple_stmt":
        return False
    callee, is_call, _ = node.children[0].get_code(include_prefix=False).partition("(")
    receiver, _, method = callee.rpartition(".")
    return bool(is_call) and receiver.endswith("logger") and method in _LOG_METHODS


def _executed_lines(node: NodeOrLeaf, line: int) -> range:
    """Return the lines of the simple statement, or the compound statement's header, around a change on ``line``."""
    if node.type in _COMPOUND_STATEMENTS:
        part = next(child for child in node.children if child.type != "suite" and child.start_pos[0] >= line)
        part = part.get_next_sibling() if part.type == "keyword" else part
    else:
        part = next(each for each in _lineage(node) if each.parent.type in _COMPOUND_STATEMENTS)
    return range(part.start_pos[0], part.get_last_leaf().start_pos[0] + 1)
