"""Validating a task's arguments, and storing them in a queue item.

An item is a JSON object of the call's arguments by name, so ``kvctl queue push`` can enqueue a call too. Defaults are
not stored: the worker applies its own. ``bytes`` are stored as base64. Extra positional arguments are a list under
``"*args"``. Extra keywords are stored like named arguments, so one release's ``**kwargs`` can be another's parameter.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from enum import Enum
from types import GenericAlias, NoneType
from typing import Annotated, Any, NewType, NotRequired

from recipes._base.loggers import get_logger
from recipes._base.serialization import validation_summary, write_verified
from recipes.service.handler_signature import HandlerSignature, InvalidPayloadError

logger = get_logger(__name__)

ARGS = "*args"
KWARGS = "**kwargs"
"""The field under which extra keywords are validated. It is not stored."""

_JSON_SCALARS = (str, int, float, bool, NoneType)


class SignatureMismatchError(InvalidPayloadError):
    """An item is a call, but not one of this signature. Another release of the application may accept it."""


class TaskArguments:
    """Validates and serializes the arguments of a task by their annotations.

    Raises:
        TypeError: A parameter cannot be stored as JSON.
    """

    def __init__(self, signature: HandlerSignature) -> None:
        import pydantic
        from pydantic.fields import FieldInfo
        from typing_extensions import TypedDict

        self._signature = signature
        self._variadic: dict[str, str] = {}  # the parameter's name for ARGS and for KWARGS
        self._warned: set[str] = set()
        fields: dict[str, Any] = {}
        for one in signature.arguments(variadic=True):
            annotation = Any if one.annotation is one.empty else one.annotation
            if one.kind is one.VAR_POSITIONAL:
                self._variadic[ARGS] = one.name
                fields[ARGS] = NotRequired[GenericAlias(tuple, (annotation, ...))]
            elif one.kind is one.VAR_KEYWORD:
                self._variadic[KWARGS] = one.name
                fields[KWARGS] = NotRequired[GenericAlias(dict, (str, annotation))]
            elif isinstance(one.default, FieldInfo):  # the function cannot apply such a default itself
                fields[one.name] = Annotated[annotation, one.default]
            else:
                fields[one.name] = annotation if one.default is one.empty else NotRequired[annotation]
        self._stored_names = fields.keys() - {KWARGS}
        self._reserved_names = {*fields, ARGS, signature.context}  # no extra keyword can have one of these
        # A NewType, because an adapter for a TypedDict takes no configuration.
        schema = NewType("schema", TypedDict("Arguments", fields))  # type: ignore[misc]
        config = pydantic.ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")
        try:
            self._adapter: pydantic.TypeAdapter[dict[str, Any]] = pydantic.TypeAdapter(schema, config=config)
        except pydantic.PydanticSchemaGenerationError as error:
            raise TypeError(
                f"{signature.label}: a parameter cannot be stored as JSON; pass an id, a dataclass or a pydantic model"
            ) from error

    def encode(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> bytes:
        """Return the queue item of a call.

        Raises:
            TypeError: The arguments do not match the signature.
            ValueError: An argument does not match its annotation, or would be read back changed.
        """
        import pydantic_core

        label = self._signature.label
        try:
            values = self._adapter.validate_python(self._fields_of(args, kwargs))
            values |= {name: list(value) for name, value in values.items() if isinstance(value, Iterator)}
        except TypeError as error:
            raise TypeError(f"{label}: {error}") from None
        except ValueError as error:
            raise ValueError(f"{label}: invalid arguments: {validation_summary(error)}") from None
        item = write_verified(values, self._adapter, label)
        self._warn_of_changed_types(values, item)
        if KWARGS not in values:
            return item
        stored = pydantic_core.from_json(item)
        keywords = stored.pop(KWARGS)
        return pydantic_core.to_json(stored | keywords)

    def _fields_of(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> dict[str, Any]:
        fields = self._signature.public.bind(*args, **kwargs).arguments
        for field, parameter in self._variadic.items():
            if parameter in fields:
                fields[field] = fields.pop(parameter)
        if reserved := self._reserved_names.intersection(fields.get(KWARGS, ())):
            raise TypeError(f"the keyword {reserved.pop()!r} is also the name of a parameter; rename one of them")
        return fields

    def _warn_of_changed_types(self, values: Mapping[str, object], item: bytes) -> None:
        """Warn once for each parameter whose annotation does not restore a value. JSON has few types of its own."""
        suspects = [name for name in values if type(values[name]) not in _JSON_SCALARS and name not in self._warned]
        if not suspects:
            return
        received = self._adapter.validate_json(item)
        for name in suspects:
            if change := _changed_type(values[name], received[name]):
                self._warned.add(name)
                logger.warning(
                    "%s: in the argument %r, a value of type %s arrives as %s; annotate the parameter with its full "
                    "type, such as dict[int, Decimal], or convert the value first",
                    self._signature.label,
                    self._variadic.get(name, name),
                    *(kind.__name__ for kind in change),
                )

    def decode(self, item: bytes) -> dict[str, Any]:
        """Return the arguments in a queue item, by parameter name.

        Raises:
            SignatureMismatchError: They do not match the signature.
            InvalidPayloadError: The item is not a call of any signature.
        """
        import pydantic_core

        try:
            stored = pydantic_core.from_json(item)
        except ValueError as error:
            raise InvalidPayloadError(f"the value: Invalid JSON: {error}") from None
        if not isinstance(stored, dict):
            raise InvalidPayloadError("the value: Input should be an object")
        # Checked here, because extra="forbid" would apply to nested values too.
        extra = {name: value for name, value in stored.items() if name not in self._stored_names}
        unknown = extra.keys() & self._reserved_names if KWARGS in self._variadic else extra.keys()
        if unknown:
            raise SignatureMismatchError(f"{', '.join(sorted(unknown))}: no such parameter")
        if extra:
            item = pydantic_core.to_json(stored | {KWARGS: extra})
        try:
            values = self._adapter.validate_json(item)
        except ValueError as error:
            raise SignatureMismatchError(validation_summary(error)) from None
        for field, parameter in self._variadic.items():
            if field in values:
                values[parameter] = values.pop(field)
        return values


def _changed_type(given: object, received: object) -> tuple[type, type] | None:
    """Return the first type within a value that JSON did not preserve, and what it became.

    A tuple may become a list, and a subclass its base class, except for an enum.

    >>> _changed_type({"sizes": ({7: "large"},)}, {"sizes": [{"7": "large"}]})
    (<class 'int'>, <class 'str'>)
    """
    if isinstance(received, Iterator):
        return None  # an Iterable[...] is validated only when the task reads it
    is_sequence = isinstance(given, list | tuple) and isinstance(received, list | tuple)
    is_mapping = isinstance(given, Mapping) and isinstance(received, Mapping)
    is_same_kind = isinstance(given, type(received)) and isinstance(given, Enum) == isinstance(received, Enum)
    if not (is_sequence or is_mapping or is_same_kind):
        return type(given), type(received)
    if isinstance(given, set | frozenset) and isinstance(received, set | frozenset):  # no order to pair members by
        lost = given - received
        gained = received - given
        return _changed_type(next(iter(lost)), next(iter(gained))) if lost and gained else None
    theirs = _members(received)
    for name, member in _members(given).items():
        if name in theirs and (change := _changed_type(member, theirs[name])):
            return change
    return None


def _members(value: Any) -> Mapping[Any, object]:
    """Return a container's keys, values or items by position, and a model's stored fields by name."""
    if isinstance(value, Mapping):
        return dict(enumerate([*value.keys(), *value.values()]))
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value) if field.init}
    if hasattr(type(value), "model_dump_json"):
        fields = type(value).model_fields
        stored = {name: member for name, member in vars(value).items() if name in fields and not fields[name].exclude}
        return stored | dict(value.model_extra or {})
    return {}
