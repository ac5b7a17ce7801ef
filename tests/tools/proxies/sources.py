"""Parses the recipes' source to find the exported names and the classes with an asynchronous API."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

import recipes

ROOT = Path(recipes.__file__).parent.parent

NO_PROXY = frozenset({"Releasing", "Rpc", "Service", "Strategy", "Task"})
"""Excluded: a mixin, the raw protocol, which is asynchronous only, and classes that users implement."""

HIDDEN = frozenset({"after_fork", "rpc", "add_callback", "is_held_by", "loss"})
"""Methods and attributes that are internal to the recipes."""

DUNDERS = frozenset({"__len__", "__contains__", "__getitem__", "__iter__", "__bool__"})

Name = tuple[str, str]
"""A module and what it defines."""

Function = ast.FunctionDef | ast.AsyncFunctionDef


class UnknownShapeError(Exception):
    """A signature that the generator cannot translate."""


@dataclass
class Source:
    """One parsed module of the recipes."""

    name: str
    imports: dict[str, Name] = field(default_factory=dict)
    deferred: set[str] = field(default_factory=set)
    classes: dict[str, ast.ClassDef] = field(default_factory=dict)
    functions: dict[str, Function] = field(default_factory=dict)
    values: dict[str, ast.expr] = field(default_factory=dict)


class _LazyNames(ast.NodeTransformer):
    """Replaces ``lazy.Name``, where ``lazy`` is a ``LazyModule``, with a name that counts as imported."""

    def __init__(self, found: Source) -> None:
        self._found = found
        self._modules: dict[str, str] = {}

    def visit_Assign(self, node: ast.Assign) -> ast.AST:
        if isinstance(node.value, ast.Call) and ast.unparse(node.value.func) == "LazyModule":
            self._modules[ast.unparse(node.targets[0])] = ast.literal_eval(node.value.args[0])
        return self.generic_visit(node)

    def visit_Attribute(self, node: ast.Attribute) -> ast.AST:
        if not isinstance(node.value, ast.Name) or node.value.id not in self._modules:
            return self.generic_visit(node)
        self._found.imports[node.attr] = (self._modules[node.value.id], node.attr)
        self._found.deferred.add(node.attr)
        return ast.Name(node.attr)


@cache
def source(module: str) -> Source:
    """Parse a module."""
    path = ROOT.joinpath(*module.split("."))
    tree = ast.parse(
        (path.with_suffix(".py") if path.with_suffix(".py").exists() else path / "__init__.py").read_text()
    )
    found = Source(module)
    tree = _LazyNames(found).visit(tree)
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.module is not None:
            for alias in node.names:
                found.imports[alias.asname or alias.name] = (node.module, alias.name)
    for statement in tree.body:
        if isinstance(statement, ast.ClassDef):
            found.classes[statement.name] = statement
        elif isinstance(statement, Function):
            found.functions[statement.name] = statement
        elif isinstance(statement, ast.Assign) and isinstance(statement.targets[0], ast.Name):
            found.values[statement.targets[0].id] = statement.value
        elif isinstance(statement, ast.AnnAssign) and isinstance(statement.target, ast.Name) and statement.value:
            found.values[statement.target.id] = statement.value
    return found


def twin_module(module: str) -> str:
    """Return the module of ``recipes.sync`` that mirrors a module of ``recipes``."""
    return "recipes.sync" + module.removeprefix("recipes")


def definition(module: str, name: str) -> Name:
    """Return where a name that a module uses is defined."""
    while module.startswith("recipes") and name in source(module).imports and name not in source(module).classes:
        module, name = source(module).imports[name]
    return module, name


def class_of(name: Name) -> ast.ClassDef | None:
    """Return a name's class definition, if it is defined in the recipes."""
    return source(name[0]).classes.get(name[1]) if name[0].startswith("recipes") else None


def bases(name: Name) -> Iterator[tuple[Name, dict[str, ast.expr]]]:
    """Yield a class and its ancestors, each with the bindings of its type variables."""
    yield name, {}
    node = class_of(name)
    for base in node.bases if node is not None else ():
        inner = base.value if isinstance(base, ast.Subscript) else base
        if not isinstance(inner, ast.Name):
            continue
        parent = definition(name[0], inner.id)
        parent_node = class_of(parent)
        if parent_node is None:
            continue
        given = {}
        if isinstance(base, ast.Subscript):
            given = dict(zip(type_variables(parent_node), [base.slice], strict=True))
        for ancestor, known in bases(parent):
            yield ancestor, {**known, **given}


def type_variables(node: ast.ClassDef) -> list[str]:
    """Return the type variables of a generic class."""
    return [
        base.slice.id
        for base in node.bases
        if isinstance(base, ast.Subscript) and ast.unparse(base.value) == "Generic" and isinstance(base.slice, ast.Name)
    ]


@dataclass(frozen=True)
class Attribute:
    """A public attribute that a constructor sets."""

    name: str
    annotation: ast.expr


@dataclass(frozen=True)
class Member:
    """A public method, property or attribute of a class, inherited ones too.

    Attributes:
        node: The method or attribute.
        owner: The class that defines it.
        types: What stands for type variables of that class.
        overloads: The signatures of a method that has several.
    """

    node: Function | Attribute
    owner: Name
    types: dict[str, ast.expr]
    overloads: tuple[Function, ...] = ()

    @property
    def module(self) -> str:
        """The module whose names its annotations use."""
        return self.owner[0]


def members(name: Name) -> dict[str, Member]:
    """Return a class's public members."""
    found: dict[str, Member] = {}
    for ancestor, types in bases(name):
        node = class_of(ancestor)
        assert node is not None
        overloads: dict[str, list[Function]] = {}
        for statement in node.body:
            if isinstance(statement, Function):
                if any(ast.unparse(decorator) == "overload" for decorator in statement.decorator_list):
                    overloads.setdefault(statement.name, []).append(statement)
                    continue
                signatures = tuple(overloads.get(statement.name, ()))
                found.setdefault(statement.name, Member(statement, ancestor, types, signatures))
                if statement.name == "__init__":
                    for attribute in attributes(ancestor[0], statement):
                        found.setdefault(attribute.name, Member(attribute, ancestor, types))
    return {key: member for key, member in found.items() if is_public(key) and key not in HIDDEN}


def is_public(name: str) -> bool:
    """Return whether a member name is public."""
    return not name.startswith("_") or name.startswith("__a") or name == "__init__" or name in DUNDERS


def attributes(module: str, init: Function) -> Iterator[Attribute]:
    """Yield the public attributes that a constructor sets, with their inferred types."""
    given = {argument.arg: argument.annotation for argument in [*init.args.args, *init.args.kwonlyargs]}
    target: ast.expr
    annotation: ast.expr | None
    for node in ast.walk(init):
        if isinstance(node, ast.AnnAssign):
            target, annotation = node.target, node.annotation
        elif isinstance(node, ast.Assign):
            target, annotation = node.targets[0], type_of(module, node.value, given)
        else:
            continue
        if not isinstance(target, ast.Attribute) or ast.unparse(target.value) != "self":
            continue
        if not is_public(target.attr) or target.attr in HIDDEN:
            continue
        if annotation is None:
            raise UnknownShapeError(f"{ast.unparse(node)}: give the attribute an annotation")
        yield Attribute(target.attr, annotation)


def type_of(module: str, value: ast.expr, given: dict[str, ast.expr | None]) -> ast.expr | None:
    """Infer the type of a simple expression in a constructor, or return None."""
    match value:
        case ast.Name(name):
            return given.get(name)
        case ast.Constant(constant):
            return ast.Name(type(constant).__name__)
        case ast.JoinedStr():
            return ast.Name("str")
        case ast.BoolOp(values=[*_, last]) | ast.IfExp(orelse=last):
            return type_of(module, last, given)
        case ast.Call(ast.Name(name)):
            where = definition(module, name)
            function = source(where[0]).functions.get(where[1]) if where[0].startswith("recipes") else None
            return ast.Name(name) if function is None else function.returns
    return None


@cache
def is_event(name: Name) -> bool:
    """Return whether a class is an ``asyncio.Event``."""
    node = class_of(name)
    return node is not None and any(ast.unparse(base) == "asyncio.Event" for base in node.bases)


_deciding: set[Name] = set()


@cache
def needs_proxy(name: Name) -> bool:
    """Return whether a class has an asynchronous API, directly or in the objects it returns."""
    node = class_of(name)
    if node is None or name[1] in NO_PROXY or name[1].startswith("_") or is_event(name) or name[0] == "recipes.errors":
        return False
    if any(ast.unparse(base) in ("Protocol", "Enum", "StrEnum", "Exception") for base in node.bases):
        return False
    _deciding.add(name)
    try:
        for member in members(name).values():
            if isinstance(member.node, ast.AsyncFunctionDef):
                return True
            given = member.node.annotation if isinstance(member.node, Attribute) else member.node.returns
            for used in ast.walk(given) if given is not None else ():
                if isinstance(used, ast.Name):
                    other = definition(member.module, used.id)
                    if is_event(other) or (other not in _deciding and needs_proxy(other)):
                        return True
                elif ast.unparse(used) == "asyncio.Event":
                    return True
        return False
    finally:
        _deciding.discard(name)


@cache
def offered() -> frozenset[Name]:
    """Return everything that ``recipes`` exports."""
    return frozenset((module, name) for name, module in recipes._MODULES.items())


def is_offered(name: Name) -> bool:
    """Return whether a class is exported, or is a type that users construct themselves."""
    node = class_of(name)
    return name in offered() or (node is not None and any(ast.unparse(base) == "Protocol" for base in node.bases))
