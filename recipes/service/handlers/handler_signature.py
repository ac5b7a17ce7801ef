"""Reading a handler's parameters: which one receives the job, lock or leadership, and which ones are its arguments."""

from __future__ import annotations

import ast
import inspect
import linecache
import re
import sys
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import lru_cache, partial
from importlib.util import resolve_name
from types import NoneType, SimpleNamespace, UnionType
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    ParamSpec,
    Protocol,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

from recipes._runtime.callables import check_function, is_decorated_with
from recipes.client.txn import Compare

if TYPE_CHECKING:
    from pydantic import TypeAdapter

if sys.version_info >= (3, 14):
    from annotationlib import Format

    signature_of = partial(inspect.signature, annotation_format=Format.FORWARDREF)
else:
    signature_of = inspect.signature

F = TypeVar("F", bound=Callable[..., object])
P = ParamSpec("P")
R = TypeVar("R")

_PROVIDERS = {"Job": "task", "Delivery": "subscribe", "Fire": "cron", "Leadership": "leader"}
_PROVIDERS.update(dict.fromkeys(("Held", "HeldLock", "HeldPermit"), "locked"))
"""The decorator that provides each context type. Types are matched by name, since async and blocking classes differ."""

_UNRESOLVED = (NameError, AttributeError, TypeError, SyntaxError)
"""The errors from evaluating an annotation whose names are not defined yet, or that only a type checker understands."""

SOURCES_MAX = 32
"""How many parsed modules are cached. Few are needed, because a module's handlers are declared consecutively."""


class Invoke(Protocol):
    """Calls a handler; see :class:`recipes.service.declarations.handler_invocation.Invoker`."""

    def wrap(self, decorator: Callable[[Callable[..., Any]], Callable[..., Any]]) -> None: ...

    def handler(self, parse: Callable[[Any], Mapping[str, Any]] = ...) -> Callable[[Any], Awaitable[object]]: ...


class InvalidPayloadError(Exception):
    """A stored call or message does not match its handler's annotations. It never reaches the application."""


class UnresolvedAnnotationError(TypeError):
    """An annotation has a name that is not defined, or not yet: the handler's module may still be importing."""


class Fenced(Protocol):
    """How type checkers recognize a parameter that receives a job or a lock."""

    @property
    def fencing_token(self) -> int: ...

    def guard(self) -> Compare: ...


C = TypeVar("C", bound=Fenced)


class HandlerSignature:
    """A handler's signature, split into the injected context and the remaining parameters.

    Args:
        function: The handler.
        decorator: The name of the decorator that is being applied.

    Attributes:
        label: The decorator and the function, for error messages.
        is_context_manager: Whether it was made by ``contextmanager`` or ``asynccontextmanager``.
        context: The parameter that receives the context, if there is one.
        context_is_list: Whether it is a list, as for the deliveries of a batch.
        context_class: Its type, unless only a type checker imports that.
        wants_blocking_context: Whether its type is from ``recipes.sync``.
        public: The signature without that parameter. Annotations are resolved where that is possible already.

    Raises:
        TypeError: The function is a generator, an unbound method or not callable, or asks for a context twice.
    """

    def __init__(self, function: Callable[..., object], decorator: str) -> None:
        # A staticmethod is callable, but hides whether its function is async.
        target = function.__func__ if isinstance(function, staticmethod | classmethod) else function
        check_function(f"@{decorator}", target)
        self.label = f"@{decorator} {getattr(target, '__qualname__', None) or repr(target)}"
        self.is_async = inspect.iscoroutinefunction(target) or inspect.iscoroutinefunction(target.__call__)  # type: ignore[operator]
        self.is_async |= is_decorated_with(asynccontextmanager, target)
        self.is_context_manager = any(is_decorated_with(one, target) for one in (contextmanager, asynccontextmanager))
        if self.is_context_manager and decorator != "locked":
            raise TypeError(
                f"{self.label} is a context manager, so calling it does not run it: pass a function that returns"
            )
        self._name: str = getattr(target, "__name__", "")
        namespace = _globals_of(target)
        self._namespace = namespace
        declared = _declared_signature(target)
        # Reject an unbound method, because a worker has no instance to call it on. `@locked` is exempt, because the
        # application itself calls a locked function.
        if decorator != "locked" and _is_unbound_method(function, declared):
            raise TypeError(
                f"{self.label}: a worker has no instance or class to call a method on; declare a module-level "
                "function, a @staticmethod, or the bound method of an object"
            )
        parameters = [
            one.replace(annotation=_resolve_if_possible(one.annotation, namespace))
            for one in declared.parameters.values()
        ]
        self._full = declared.replace(
            parameters=parameters, return_annotation=_resolve_if_possible(declared.return_annotation, namespace)
        )
        # Look at the item type of a list only for a subscription, which may take a batch. For a locked function, a list
        # of locks is an ordinary argument.
        types = {
            one.name: _item_type(one.annotation) if decorator == "subscribe" else one.annotation for one in parameters
        }
        contexts = [name for name, kind in types.items() if _provider(kind, namespace) == decorator]
        if len(contexts) > 1:
            raise TypeError(f"{self.label}: {' and '.join(contexts)} ask for the same object; remove one")
        self.context = contexts[0] if contexts else None
        annotation = None if self.context is None else self._full.parameters[self.context].annotation
        self.context_is_list = _item_type(annotation) is not annotation
        context_type = _bare_type(_item_type(annotation))
        self.context_class = context_type if isinstance(context_type, type) else None
        self.wants_blocking_context = "sync" in _library_path(context_type, namespace).split(".")
        self._has_positional_only = any(one.kind is one.POSITIONAL_ONLY for one in parameters)
        self._var_positional = next((one.name for one in parameters if one.kind is one.VAR_POSITIONAL), None)
        is_plain = self.context is None and all(one.kind is one.POSITIONAL_OR_KEYWORD for one in parameters)
        self._plain_names = tuple(one.name for one in parameters) if is_plain else None
        self.public = self._full.replace(parameters=[one for one in parameters if one.name != self.context])

    def arguments(self, *, variadic: bool = False) -> Collection[inspect.Parameter]:
        """Return the parameters that are filled from stored data.

        Args:
            variadic: Whether to allow ``*args`` and ``**kwargs``.

        Raises:
            TypeError: One is variadic, or asks for another decorator's context.
        """
        for one in self.public.parameters.values():
            if provider := _provider(one.annotation, self._namespace):
                fix = "apply @locked below this decorator" if provider == "locked" else "remove it"
                raise TypeError(f"{self.label}: only @{provider} provides the parameter {one.name!r}; {fix}")
            if not variadic and one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD):
                raise TypeError(f"{self.label}: '{one}' cannot be validated; declare each parameter by name")
        return self.public.parameters.values()

    def annotation(self, parameter: inspect.Parameter) -> Any:
        """Return the type of a parameter, with the names that its module has now.

        Raises:
            UnresolvedAnnotationError: A name is missing.
        """
        try:
            return Any if parameter.annotation is parameter.empty else _resolve(parameter.annotation, self._namespace)
        except _UNRESOLVED as error:
            raise self._unresolved(parameter, error) from None

    def is_message(self, annotation: object, *, in_list: bool) -> bool:
        """Return whether an annotation is the library's ``Message``, or with ``in_list`` a list of it.

        The class may be optional, annotated, or imported only under ``TYPE_CHECKING``.
        """
        item = _item_type(annotation)
        path = _library_path(item, self._namespace)
        return (item is not annotation) == in_list and path.startswith("recipes.") and path.endswith(".Message")

    def adapter(self, parameter: inspect.Parameter) -> TypeAdapter[Any]:
        """Return a validator for a parameter.

        Raises:
            UnresolvedAnnotationError: A name is missing in its annotation, or in a class that this refers to.
            TypeError: The type has no JSON form.
        """
        import pydantic

        annotation = self.annotation(parameter)
        if annotation is pydantic.BaseModel:
            raise self.unreadable(parameter, "its type is BaseModel, which has no fields")
        try:
            return complete_adapter(annotation)
        except pydantic.PydanticUndefinedAnnotation as error:
            raise self._unresolved(parameter, error.message) from None
        except pydantic.PydanticSchemaGenerationError as error:
            raise TypeError(
                f"{self.label}: the parameter '{parameter}' cannot be stored as JSON; take an id, plain data, a "
                "dataclass or a pydantic model"
            ) from error

    def unreadable(self, parameter: inspect.Parameter, cause: str) -> TypeError:
        """Return the error for a parameter whose type no JSON value can have."""
        return TypeError(
            f"{self.label}: the parameter {parameter.name!r} cannot be read from JSON, because {cause}; declare plain "
            "data, a concrete model, or a union of models"
        )

    def _unresolved(self, parameter: inspect.Parameter, cause: object) -> UnresolvedAnnotationError:
        return UnresolvedAnnotationError(
            f"{self.label}: cannot resolve the annotation of {parameter.name!r} ({cause}); define or import the type "
            "at module level, outside TYPE_CHECKING"
        )

    def default_name(self, service: str) -> str:
        """Return the name of a task or a cron job that was declared without one."""
        if not self._name.isidentifier():
            raise ValueError(f"{self.label}: the function has no stable name; give name=")
        return f"{service}.{self._name}"

    def check_can_run(self, *, is_blocking: bool) -> None:
        """Raise ``TypeError`` for an async handler in a blocking service."""
        if is_blocking and self.is_async:
            raise TypeError(f"{self.label} is async: use a plain def, or import Service from recipes")

    def check_no_arguments(self) -> None:
        """Raise ``TypeError`` if the handler requires arguments."""
        for one in self.arguments():
            if one.default is one.empty:
                raise TypeError(f"{self.label}: nothing provides {one.name!r}; remove it or give it a default")

    def bind(self, context: object, values: Mapping[str, Any]) -> inspect.BoundArguments:
        """Return the arguments of a call: values by parameter name, and the context if the handler asks for it."""
        bound = inspect.BoundArguments(self._full, dict(values))
        if self.context is not None:
            bound.arguments[self.context] = context
        # Fill in defaults only if the positional arguments could otherwise have gaps. Leave other omitted arguments
        # out, because a wrapper may supply them.
        if self._has_positional_only or self._var_positional in values:
            bound.apply_defaults()
        return bound

    def call(self, function: Callable[..., Any], context: object, values: Mapping[str, Any]) -> Any:
        """Call ``function`` with the arguments of :meth:`bind`. Hot: every job and message."""
        if tuple(values) == self._plain_names:
            return function(*values.values())
        bound = self.bind(context, values)
        return function(*bound.args, **bound.kwargs)


def complete_adapter(annotation: Any, **options: Any) -> TypeAdapter[Any]:
    """Return a ``TypeAdapter``. Raises for a missing name, which newer pydantic reports only at the first use."""
    import pydantic

    # Rebuild a model explicitly, because pydantic 2.9 would report its missing names only at the first use.
    if hasattr(annotation, "model_rebuild"):
        annotation.model_rebuild()
    adapter: TypeAdapter[Any] = pydantic.TypeAdapter(annotation, **options)
    if not getattr(adapter, "pydantic_complete", True):
        adapter.rebuild()
    return adapter


def _declared_signature(function: Callable[..., object]) -> inspect.Signature:
    """Return the signature that callers see."""
    # Stop unwrapping at a partial. Django's `method_decorator` passes a partial of a bound method, whose `__wrapped__`
    # is the unbound method with its `self` parameter.
    inner = inspect.unwrap(function, stop=lambda layer: isinstance(layer, partial) or hasattr(layer, "__signature__"))
    if isinstance(inner, partial) and not inner.keywords:
        return signature_of(partial(inner.func, *inner.args))
    return signature_of(function)


def _globals_of(function: Callable[..., object]) -> dict[str, Any]:
    """Return the namespace in which the annotations of a function, a partial or a callable object were written."""
    inner = inspect.unwrap(function)
    if isinstance(inner, partial):
        return _globals_of(inner.func)
    return getattr(inner, "__globals__", None) or getattr(type(inner).__call__, "__globals__", {})


def _is_unbound_method(function: object, signature: inspect.Signature) -> bool:
    """Return whether a function expects an instance or a class. It is decorated before its class exists."""
    if isinstance(function, staticmethod | classmethod):
        return isinstance(function, classmethod)
    scope = getattr(function, "__qualname__", "").rpartition(".")[0]
    is_in_class = bool(scope) and not scope.endswith("<locals>") and not inspect.ismethod(function)
    return is_in_class and next(iter(signature.parameters), None) in ("self", "cls")


def _resolve(annotation: object, namespace: dict[str, Any]) -> object:
    """Return an annotation with its names resolved, also inside generics."""
    holder = SimpleNamespace(__annotations__={"value": annotation})
    # Passing separate locals disables the cache of ForwardRef. With that cache, Optional["Order"] would resolve to the
    # same class in every module.
    resolved = get_type_hints(holder, namespace, {}, include_extras=True)["value"]
    # Turn NoneType back into None, because FastAPI would treat NoneType as a response model.
    return None if resolved is NoneType else resolved


def _resolve_if_possible(annotation: object, namespace: dict[str, Any]) -> object:
    with suppress(*_UNRESOLVED):
        return _resolve(annotation, namespace)
    return annotation


def _provider(annotation: object, namespace: dict[str, Any]) -> str | None:
    """Return the decorator that provides a parameter of this type, or None for an ordinary one."""
    return _PROVIDERS.get(_library_path(annotation, namespace).rpartition(".")[2])


def _library_path(annotation: object, namespace: dict[str, Any]) -> str:
    """Return the dotted name of an annotation's type if that is the library's, or else an empty string."""
    kind = _bare_type(annotation)
    # The annotation is still a string if its type is imported only under TYPE_CHECKING.
    if isinstance(kind, str):
        dotted = re.sub(r"(\w+\.)?Optional\[|\]|\| None|None \||[ '\"]", "", kind)
        return _library_name(dotted, namespace) or ""
    if isinstance(kind, type) and kind.__module__.startswith("recipes."):
        return f"{kind.__module__}.{kind.__name__}"
    return ""


def _item_type(annotation: object) -> object:
    """Return the type of a list's or a sequence's items. Return any other annotation unchanged."""
    if isinstance(annotation, str):
        found = re.fullmatch(r"(?:\w+\.)*(?:list|List|Sequence)\[(.+)\]", annotation)
        return annotation if found is None else found[1]
    is_list = get_origin(annotation) in (list, Sequence) and get_args(annotation)
    return get_args(annotation)[0] if is_list else annotation


def _bare_type(annotation: object) -> object:
    """Return an annotation without ``Annotated`` and ``| None``. A forward reference becomes its text."""
    if get_origin(annotation) is Annotated:
        return _bare_type(get_args(annotation)[0])
    if get_origin(annotation) in (Union, UnionType):
        kinds = [kind for kind in get_args(annotation) if kind is not NoneType]
        return _bare_type(kinds[0]) if len(kinds) == 1 else None
    return getattr(annotation, "__forward_arg__", annotation)


def _library_name(dotted: str, namespace: dict[str, Any]) -> str | None:
    """Return the library's dotted name for what a module calls ``dotted``, or None if that is not the library's.

    An application may have its own ``Job`` or ``Delivery``, so the name alone does not identify the library's class.
    The module's source does.

    If the source is unavailable or does not bind the name, the name is taken at face value.
    """
    first, dot, rest = dotted.partition(".")
    source = "".join(linecache.getlines(namespace.get("__file__") or "", namespace))
    origin = _origins(source).get(first)
    if origin is None:
        return dotted
    if origin.startswith("."):
        if not namespace.get("__package__"):
            return None
        origin = resolve_name(origin, namespace["__package__"])
    module, _, name = f"{origin}{dot}{rest}".rpartition(".")
    # The application may re-export the library's class from a module of its own.
    module = getattr(getattr(sys.modules.get(module), name, None), "__module__", module)
    return f"{module}.{name}" if module.partition(".")[0] == "recipes" else None


@lru_cache(maxsize=SOURCES_MAX)
def _origins(source: str) -> Mapping[str, str]:
    """Return the dotted origin of each name that a module imports. The module's own classes map to their bare names."""
    try:
        tree = ast.parse(source)
    except SyntaxError:
        # The file has changed since it was imported, and is no longer valid Python.
        return {}
    origins: dict[str, str] = {}
    # `ast.walk` is breadth-first, so `setdefault` keeps the outermost binding of each name.
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef):
            origins.setdefault(node.name, node.name)
        elif isinstance(node, ast.Import):
            for alias in node.names:
                package = alias.name.partition(".")[0]
                origins.setdefault(alias.asname or package, alias.name if alias.asname else package)
        elif isinstance(node, ast.ImportFrom):
            prefix = "." * node.level + (f"{node.module}." if node.module else "")
            for alias in node.names:
                origins.setdefault(alias.asname or alias.name, prefix + alias.name)
    return origins
