"""Writes one module of proxies: translates types, hands arguments on, turns results."""

from __future__ import annotations

import ast
import copy

from recipes.sync.generator.sources import (
    Attribute,
    Function,
    Member,
    Name,
    UnknownShapeError,
    class_of,
    definition,
    is_event,
    is_offered,
    members,
    needs_proxy,
    source,
    type_variables,
)
from recipes.sync.generator.wording import attribute_text, documentation

MADE_ON_ANY_THREAD = frozenset({"Client", "Lock", "MultiLock", "RWLock", "Semaphore"})
"""Their constructors touch nothing that lives on the loop. Locks are made for each use, and the way to the loop costs
more than making one; a client in a module starts no thread in the master of a prefork server."""

SERIALIZERS = {
    "Storable": ("recipes._base.models", "to_value"),
    "Sequence[Storable]": ("recipes.sync.serializing", "serialized_values"),
    "Sequence[Operation]": ("recipes.sync.serializing", "serialized_operations"),
}
"""By annotation, the function that serializes an argument on the calling thread."""

SERIALIZES_ITSELF = frozenset({"ConfigStore"})
"""It writes models in the document's format instead of JSON, through ``call_user_code``."""

HELD_VARIABLE = ("recipes.acquirable", "H")
"""The one type variable that stands for proxies. Its bound is asynchronous, so the bridge has a twin without one."""


class ClassWriter:
    """Writes one class."""

    def __init__(self, name: Name, module: ModuleWriter) -> None:
        self.name = name
        self.module = module

    # types

    def translate(self, member: Member, annotation: ast.expr) -> str:
        """Return an annotation in blocking terms, and note what it needs."""
        return ast.unparse(self._translated(member, annotation))

    def _translated(self, member: Member, node: ast.expr) -> ast.expr:
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            node = ast.parse(node.value, mode="eval").body
        if isinstance(node, ast.Name):
            return self._name(member, node.id)
        if isinstance(node, ast.Attribute):
            if ast.unparse(node) == "asyncio.Event":
                self.module.bridge.add("Event")
                return ast.Name("Event")
            self.module.packages.add(ast.unparse(node.value))
            return node
        if isinstance(node, ast.Subscript) and isinstance(node.value, ast.Name):
            outer = node.value.id
            if outer in ("Awaitable", "Coroutine"):
                return self._translated(member, node.slice)
            if outer == "Literal":
                self.module.types.add(("typing", "Literal"))
                return node
        if isinstance(node, ast.BinOp):
            sides = [self._translated(member, node.left), self._translated(member, node.right)]
            if ast.unparse(sides[0]) == ast.unparse(sides[1]):  # Awaitable[None] | None
                return sides[0]
            return ast.BinOp(sides[0], node.op, sides[1])
        node = copy.copy(node)
        for key, value in ast.iter_fields(node):
            if isinstance(value, ast.expr):
                setattr(node, key, self._translated(member, value))
            elif isinstance(value, list):
                setattr(
                    node,
                    key,
                    [self._translated(member, item) if isinstance(item, ast.expr) else item for item in value],
                )
        return node

    def _name(self, member: Member, name: str) -> ast.expr:
        if name in member.types:
            return self._translated(Member(member.node, self.name, {}), member.types[name])
        where = definition(member.module, name)
        if where == HELD_VARIABLE:
            self.module.bridge.add(name)
            return ast.Name(name)
        if where == ("collections.abc", "AsyncIterator"):
            self.module.types.add(("collections.abc", "Iterator"))
            return ast.Name("Iterator")
        if is_event(where):
            self.module.bridge.add("Event")
            return ast.Name("Event")
        alias = source(where[0]).values.get(where[1]) if where[0].startswith("recipes") else None
        if alias is not None and (is_function(alias) or self.has_proxy(member, alias)):
            return self._translated(Member(member.node, where, {}), alias)
        if needs_proxy(where):
            self.module.add_proxy(where)
        elif where[0] != member.module or name in source(where[0]).classes or name in source(where[0]).values:
            if isinstance(alias, ast.Call) and ast.unparse(alias.func) == "TypeVar":
                self.module.runtime.add(where)
            else:
                self.module.types.add(where)
        return ast.Name(name)

    def has_proxy(self, member: Member, annotation: ast.expr) -> bool:
        """Return whether what is annotated so may be a proxy, or a type variable that stands for one."""
        for node in ast.walk(annotation):
            if ast.unparse(node) == "asyncio.Event":
                return True
            if isinstance(node, ast.Name):
                if node.id in member.types:
                    return True
                where = definition(member.module, node.id)
                if where in (HELD_VARIABLE, ("typing", "Self")) or is_event(where) or needs_proxy(where):
                    return True
        return False

    def function_type(self, member: Member, annotation: ast.expr) -> ast.Subscript | None:
        """Return the ``Callable[...]`` that an annotation means, None when it means something else."""
        if isinstance(annotation, ast.BinOp):
            return self.function_type(member, annotation.left)
        if isinstance(annotation, ast.Name):
            where = definition(member.module, annotation.id)
            alias = source(where[0]).values.get(where[1]) if where[0].startswith("recipes") else None
            return alias if alias is not None and is_function(alias) else None  # type: ignore[return-value]
        return annotation if is_function(annotation) else None  # type: ignore[return-value]

    # values

    def given(self, member: Member, argument: ast.arg) -> str:
        """Return how an argument is handed on."""
        name, annotation = argument.arg, argument.annotation
        assert annotation is not None
        optional = isinstance(annotation, ast.BinOp) and ast.unparse(annotation.right) == "None"
        plain = annotation.left if isinstance(annotation, ast.BinOp) and optional else annotation
        function = self.function_type(member, annotation)
        if function is not None:
            how = kind_of(function)
            self.module.bridge.add(how)
            text = f"{how}({name})"
        elif (serializer := SERIALIZERS.get(ast.unparse(plain))) and self.name[1] not in SERIALIZES_ITSELF:
            self.module.runtime.add(serializer)
            text = f"{serializer[1]}({name})"
        elif not self.has_proxy(member, plain):
            return name
        elif isinstance(plain, ast.Name) and plain.id == "Client":
            self.module.bridge.add("inner_client")
            text = f"inner_client({name})"
        elif isinstance(plain, ast.Name):
            text = f"{name}._inner"
        elif isinstance(plain, ast.Subscript) and ast.unparse(plain.value) in ("Sequence", "Iterable", "list", "tuple"):
            text = f"[item._inner for item in {name}]"
        else:
            raise UnknownShapeError(f"{self.name[1]}: argument {name}: {ast.unparse(annotation)}")
        return f"None if {name} is None else {text}" if optional else text

    def signature(self, member: Member) -> tuple[str, str]:
        """Return the parameters of a method, and the arguments for the asynchronous one."""
        assert isinstance(member.node, Function)
        parameters = copy.deepcopy(member.node.args)
        hidden = {argument.arg for argument in parameters.kwonlyargs if argument.arg.startswith("_")}
        kept = [
            pair
            for pair in zip(parameters.kwonlyargs, parameters.kw_defaults, strict=True)
            if pair[0].arg not in hidden
        ]
        parameters.kwonlyargs, parameters.kw_defaults = [pair[0] for pair in kept], [pair[1] for pair in kept]
        handed = [self.given(member, argument) for argument in parameters.args[1:]]
        if parameters.vararg is not None:
            values = self.given(member, parameters.vararg)
            handed.append(
                f"*{values}"
                if values == parameters.vararg.arg
                else f"*(item._inner for item in {parameters.vararg.arg})"
            )
        handed += [f"{argument.arg}={self.given(member, argument)}" for argument in parameters.kwonlyargs]
        for argument in [*parameters.args[1:], *parameters.kwonlyargs, parameters.vararg]:
            if argument is not None and argument.annotation is not None:
                argument.annotation = self._translated(member, argument.annotation)
        for default in [*parameters.defaults, *parameters.kw_defaults]:
            for node in ast.walk(default) if default is not None else ():
                if isinstance(node, ast.Name) and not is_builtin(node.id) and not in_lambda(default, node.id):
                    self.module.runtime.add(definition(member.module, node.id))
        return ast.unparse(parameters), ", ".join(handed)

    # members

    def write(self) -> str:
        """Return the class."""
        node = class_of(self.name)
        assert node is not None
        own = self.name[1]
        variables = type_variables(node)
        if any(definition(self.name[0], variable) == HELD_VARIABLE for variable in variables):
            self.module.types.add(("typing", "Any"))
            variables = ["Any"]
        given = f"[{', '.join(variables)}]" if variables else ""
        parents = ", ".join(self.parents(node))
        lines = [f"class {own}({parents}):", documentation(node, 1), f"    _inner: source.{own}{given}", ""]
        for key, member in members(self.name).items():
            is_inherited = member.owner != self.name and needs_proxy(member.owner)
            if not is_inherited or key == "__init__":  # a constructor names the class that it makes
                lines += [self.member(key, member), ""]
        return "\n".join(lines)

    def parents(self, node: ast.ClassDef) -> list[str]:
        """Return the bases of the proxy: the proxies of the original's bases, then ``Generic``."""
        parents, generic = [], []
        for base in node.bases:
            names = [definition(self.name[0], used.id) for used in ast.walk(base) if isinstance(used, ast.Name)]
            scope = Member(Attribute("", base), self.name, {})
            if names[0] == ("typing", "Generic"):
                self.module.runtime.add(names[0])
                generic.append(self.translate(scope, base))
            elif needs_proxy(names[0]):
                self.module.parents.update(filter(needs_proxy, names))
                parents.append(self.translate(scope, base))
        return [*(parents or ["BlockingProxy"]), *generic]

    def member(self, key: str, member: Member) -> str:
        """Return one method or property."""
        node = member.node
        if isinstance(node, Attribute):
            owner = class_of(member.owner)
            return self.property(key, member, node.annotation, attribute_text(owner, key) if owner is not None else "")
        decorators = {ast.unparse(decorator) for decorator in node.decorator_list}
        if key == "__init__":
            return self.constructor(member)
        if node.returns is None:
            raise UnknownShapeError(f"{self.name[1]}.{key} has no return type")
        text = documentation(node, 2)
        if "property" in decorators:
            return self.property(key, member, node.returns, text)
        parameters, handed = self.signature(member)
        returns = self.translate(member, node.returns)
        if member.overloads and not isinstance(node, ast.AsyncFunctionDef):
            head = f"def {key}({parameters}) -> {returns}:\n{text}"
            return self.overloaded(key, member, head, returns, handed, any_thread="any_thread" in decorators)
        if "classmethod" in decorators:
            self.module.bridge |= {"call", "wrap"}
            self.module.runtime.add(("typing", "cast"))
            asked = f"wrap(call(source.{self.name[1]}.{key}{', ' if handed else ''}{handed}))"
            return (
                f"    @classmethod\n    def {key}({parameters}) -> {returns}:\n{text}"
                f'        return cast("{returns}", {asked})'
            )
        if key == "__aexit__":
            self.module.bridge.add("leave")
            swallows = "" if returns == "None" else "return "
            return f"    def __exit__({parameters}) -> {returns}:\n        {swallows}leave(self._inner, {handed})"
        if key == "__aenter__":
            self.module.bridge.add("enter")
            return self.method("__enter__", parameters, returns, "", "enter(self._inner)", self.result(member, returns))
        if key == "__anext__":
            self.module.bridge.add("advance")
            turned = self.result(member, returns)
            return self.method("__next__", parameters, returns, "", "advance(self._inner)", turned)
        if key == "__aiter__":
            if isinstance(node, ast.FunctionDef):
                return f"    def __iter__(self) -> {returns}:\n        return self"
            self.module.bridge.add("Stream")
            return f"    def __iter__(self) -> {returns}:\n        return Stream(aiter(self._inner))"
        if "asynccontextmanager" in decorators:
            self.module.bridge |= {"Within", "call"}
            item = self.item(member, node.returns)
            return self.method(key, parameters, f"Within[{item}]", text, f"Within({self.called(key, handed)})", None)
        if is_generator(node):
            self.module.bridge.add("Stream")
            item = self.item(member, node.returns)
            work = f"Stream(self._inner.{key}({handed}))"
            return self.method(key, parameters, f"Stream[{item}]", text, work, None)
        if isinstance(node, ast.AsyncFunctionDef):
            self.module.bridge.add("run")
            work = f"run(self._inner.{key}({handed}))"
        else:
            work = self.called(key, handed, any_thread="any_thread" in decorators)
        function = self.function_type(member, node.returns)
        if function is not None:
            return self.registration(key, member, parameters, returns, text, work, function)
        method = self.method(key, parameters, returns, text, work, self.result(member, returns))
        return self.signatures(key, member) + method

    def overloaded(self, key: str, member: Member, head: str, returns: str, handed: str, *, any_thread: bool) -> str:
        """Return a method that does not wait, with several signatures."""
        self.module.runtime.add(("typing", "cast"))
        self.module.types.add(("collections.abc", "Callable"))
        self.module.bridge.add("call")
        method = f"cast('Callable[..., object]', self._inner.{key})"
        asked = f"{method}({handed})" if any_thread else f"call({method}, {handed})"
        return f"{self.signatures(key, member)}    {head}        return cast({returns!r}, {asked})"

    def signatures(self, key: str, member: Member) -> str:
        """Return the signatures that type checkers see, if there are several."""
        text = ""
        for node in member.overloads:
            assert node.returns is not None
            self.module.runtime.add(("typing", "overload"))
            parameters, _ = self.signature(Member(node, member.owner, member.types))
            returns = self.translate(member, node.returns)
            text += f"    @overload\n    def {key}({parameters}) -> {returns}: ...\n\n"
        return text

    def item(self, member: Member, returns: ast.expr) -> str:
        """Return what ``AsyncIterator[...]`` or ``AsyncGenerator[..., None]`` gives."""
        if not isinstance(returns, ast.Subscript):
            raise UnknownShapeError(f"{self.name[1]}: {ast.unparse(returns)} does not say what it gives")
        inner = returns.slice
        return self.translate(member, inner.elts[0] if isinstance(inner, ast.Tuple) else inner)

    def registration(
        self, key: str, member: Member, parameters: str, returns: str, text: str, work: str, function: ast.Subscript
    ) -> str:
        """Return a method that takes a function and returns it, or that returns a decorator which does."""
        assert isinstance(member.node, Function)
        head = f"    def {key}({parameters}) -> {returns}:\n{text}"
        arguments = function.slice.elts[0]  # type: ignore[attr-defined]
        inner = arguments.elts[0] if isinstance(arguments, ast.List) and len(arguments.elts) == 1 else None
        taken = self.function_type(member, inner) if inner is not None else None
        if taken is None:
            return f"{head}        {work}\n        return {member.node.args.args[1].arg}"
        how = kind_of(taken)
        self.module.bridge |= {how, "registering"}
        return f"{head}        return registering({work}, {how})"

    def called(self, key: str, handed: str, *, any_thread: bool = False) -> str:
        """Return the call of a method that does not wait."""
        if any_thread:
            return f"self._inner.{key}({handed})"
        self.module.bridge.add("call")
        return f"call(self._inner.{key}{', ' if handed else ''}{handed})"

    def result(self, member: Member, returns: str) -> str | None:
        """Return the type to which a result has to be turned, None when it is a plain value."""
        assert isinstance(member.node, Function)
        assert member.node.returns is not None
        return returns if self.has_proxy(member, member.node.returns) else None

    def method(self, key: str, parameters: str, returns: str, text: str, work: str, turned: str | None) -> str:
        """Return a method."""
        head = f"    def {key}({parameters}) -> {returns}:\n{text}"
        if turned is not None:
            self.module.runtime.add(("typing", "cast"))
            return f'{head}        return cast("{turned}", self._wrap({work}))'
        return f"{head}        {'' if returns == 'None' else 'return '}{work}"

    def property(self, key: str, member: Member, annotation: ast.expr, text: str) -> str:
        """Return a property."""
        returns = self.translate(member, annotation)
        if isinstance(member.node, Attribute) or any(
            ast.unparse(decorator) == "any_thread" for decorator in member.node.decorator_list
        ):
            work = f"self._inner.{key}"
        else:
            self.module.bridge.add("call")
            work = f"call(lambda: self._inner.{key})"
        if self.has_proxy(member, annotation):
            self.module.runtime.add(("typing", "cast"))
            work = f'cast("{returns}", self._wrap({work}))'
        return f"    @property\n    def {key}(self) -> {returns}:\n{text}        return {work}"

    def constructor(self, member: Member) -> str:
        """Return the constructor, if users have what it takes: a client first of all."""
        assert isinstance(member.node, Function)
        if not is_offered(self.name) or self.name[1] == "Acquirable":  # abstract; exported for annotations
            return ""
        if self.name[1] != "Client" and ast.unparse(member.node.args.args[1].annotation or member.node) != "Client":
            return ""
        for argument in [*member.node.args.args[1:], *member.node.args.kwonlyargs]:
            for node in ast.walk(argument.annotation) if argument.annotation is not None else ():
                if isinstance(node, ast.Name) and not argument.arg.startswith("_"):
                    where = definition(member.module, node.id)
                    if class_of(where) is not None and not is_offered(where):
                        return ""
        parameters, handed = self.signature(member)
        if self.name[1] in MADE_ON_ANY_THREAD:
            made = f"source.{self.name[1]}({handed})"
        else:
            self.module.bridge.add("call")
            made = f"call(source.{self.name[1]}{', ' if handed else ''}{handed})"
        return f"    def __init__({parameters}) -> None:\n        self._inner = {made}"


class ModuleWriter:
    """Writes one module of proxies, and collects what it has to import."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.short = name.rpartition(".")[2]
        self.wanted: list[Name] = []
        self.bridge = {"BlockingProxy"}
        self.types: set[Name] = set()
        self.runtime: set[Name] = set()
        self.packages: set[str] = set()
        self.proxies: set[Name] = set()
        self.parents: set[Name] = set()

    def add_proxy(self, name: Name) -> None:
        """Note that another proxy is used."""
        self.proxies.add(name)

    def write(self) -> str:
        """Return the module's text."""
        node_order = list(source(self.name).classes)
        wanted = sorted(self.wanted, key=lambda name: node_order.index(name[1]))
        body = "\n\n".join(ClassWriter(name, self).write() for name in wanted)
        package = self.name.rpartition(".")[0]
        runtime = [f"from {module} import {name}" for module, name in sorted(self.runtime)]
        types = [f"import {package}" for package in sorted(self.packages)]
        types += [f"from {module} import {name}" for module, name in sorted(self.types - self.runtime)]
        for module, name in sorted(self.proxies):
            if module != self.name:
                imports = runtime if (module, name) in self.parents else types
                imports.append(f"from recipes.sync.{module.rpartition('.')[2]} import {name}")
        types = [line for line in types if "builtins" not in line]
        return "\n".join(
            [
                f'"""The blocking proxies of :mod:`{self.name}`; written by :mod:`recipes.sync.generator`."""',
                "from __future__ import annotations",
                "from typing import TYPE_CHECKING",
                f"from {package} import {self.short} as source",
                f"from recipes.sync.bridge import {', '.join(sorted(self.bridge))}",
                *runtime,
                "if TYPE_CHECKING:",
                *(f"    {line}" for line in types or ["pass"]),
                "",
                body,
            ]
        )


def is_function(annotation: ast.expr) -> bool:
    """Return whether an annotation is ``Callable[...]``."""
    return isinstance(annotation, ast.Subscript) and ast.unparse(annotation.value) == "Callable"


def kind_of(function: ast.Subscript) -> str:
    """Return how the recipes use a function of this type: to tell, to ask, or to have work done."""
    returns = ast.unparse(function.slice.elts[1])  # type: ignore[attr-defined]
    if returns == "object":  # a listener, plain or async
        return "telling"
    if "Awaitable" in returns or "Coroutine" in returns:
        return "working"
    return "telling" if returns == "None" else "answering"


def is_generator(node: Function) -> bool:
    """Return whether a function yields."""
    return any(isinstance(inner, ast.Yield) for inner in ast.walk(node))


def is_builtin(name: str) -> bool:
    """Return whether a name is there without an import."""
    return name in __builtins__ if isinstance(__builtins__, dict) else hasattr(__builtins__, name)


def in_lambda(default: ast.expr | None, name: str) -> bool:
    """Return whether a name is an argument of a lambda in a default."""
    return any(
        isinstance(node, ast.Lambda) and name in [argument.arg for argument in node.args.args]
        for node in ast.walk(default or ast.Constant(None))
    )
