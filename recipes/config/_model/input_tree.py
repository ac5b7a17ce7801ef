"""Lines up an object with the input that could produce it: the stored input if it is unchanged, or else its dump.

No I/O. Which parts of that input a document needs is for the model to say; see
:mod:`recipes.config._model.input_search`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import reduce
from typing import NamedTuple, cast

import pydantic

from recipes._base.serialization import changed_fields, is_secret, parts_of
from recipes.client.types import Json
from recipes.config._documents.document import Path, field_at, has_field, secrets_below
from recipes.config._documents.merging import with_field, with_value
from recipes.config._model.input_fields import ABSENT, InputField, InputFields
from recipes.config._schema.field_type import as_list, as_object


@dataclass(eq=False)
class Node:
    """One value inside the object.

    Attributes:
        value: The value.
        parent: The node around it.
        path: Its place in the document.
        data: Its input, which is ``ABSENT`` if it has none. For a group, the stored input that its children edit.
        declared: Its field, unless it is an item or an entry.
        children: The nodes inside it by attribute name, key or index, or None if its input is not divided.
        is_stored: Whether the stored document has input for it.
        is_kept: Whether that input stays, at least in part.
        is_unchanged: Whether the stored document results in the same value.
        is_secret: Whether it is a secret, or lies inside one.
        is_generated: Whether nobody chose it, because a default factory has just made it.
    """

    value: object
    parent: Node | None
    path: Path
    data: Json
    declared: InputField | None = None
    children: dict[str, Node] | None = field(default=None, repr=False)
    is_stored: bool = False
    is_kept: bool = False
    is_unchanged: bool = False
    is_secret: bool = False
    is_generated: bool = False

    @property
    def is_optional(self) -> bool:
        """Whether its input comes from the dump, and can be left out."""
        is_in_group = self.parent is not None and isinstance(self.parent.data, dict)
        return is_in_group and not self.is_kept and self.data is not ABSENT

    @property
    def is_default(self) -> bool:
        """Whether it equals the constant default of its field."""
        return self.declared is not None and is_equal(self.value, self.declared.default)

    @property
    def has_factory(self) -> bool:
        """Whether the default of its field comes from a factory."""
        return self.declared is not None and self.declared.factory is not None

    @property
    def is_in_kept_item(self) -> bool:
        """Whether it lies in an unchanged item of a stored list. Only its content identifies such an item."""
        items = (one for one in self.lineage() if one.parent is not None and isinstance(one.parent.data, list))
        return any(one.is_kept and one.is_unchanged for one in items)

    def lineage(self) -> Iterator[Node]:
        """Yield this node and those around it."""
        node: Node | None = self
        while node is not None:
            yield node
            node = node.parent

    def walk(self, omitted: Collection[Node] = ()) -> Iterator[Node]:
        """Yield this node and those inside it, parents first."""
        if self not in omitted:
            yield self
            for child in (self.children or {}).values():
                yield from child.walk(omitted)

    def render(self, omitted: Collection[Node] = ()) -> Json:
        """Return the input without some optional nodes."""
        if self.children is None:
            return self.data
        if not isinstance(self.data, dict):
            return [child.render(omitted) for child in self.children.values()]
        group = dict(self.data)
        for child in self.children.values():
            name, *inner = path = child.path[len(self.path) :]
            if child.data is not ABSENT and child not in omitted:
                data = child.render(omitted)
                group[name] = with_value(group.get(name), tuple(inner), data) if inner else data
            elif child.is_stored and inner:
                group[name] = with_field(group[name], path[1:], None)
            elif child.is_stored:
                group.pop(name, None)
        return group

    def assigned(self, result: object) -> Iterator[Node]:
        """Yield the fields inside it that a result does not owe to their defaults, but to input or to a validator."""
        result = root_of(result)
        parts = parts_of(result, excluded=True) or {}
        for name, child in (self.children or {}).items():
            if name in getattr(result, "model_fields_set", ()):
                yield child
            yield from child.assigned(parts.get(name))

    def differences(self, result: object) -> Iterator[tuple[Node, object]]:
        """Yield each node that has another value in a result, with that value. A group differs by its class or keys."""
        value, result = root_of(self.value), root_of(result)
        if self.is_generated or is_equal(value, result):
            return
        parts = None if self.children is None else parts_of(result, excluded=True)
        if self.children is None or parts is None:
            if result is ABSENT or changed_fields(value, result, excluded=True):
                yield self, result
            return
        if is_model(result) and not is_model(value):  # The model fills in what a dictionary leaves out.
            parts = {name: part for name, part in parts.items() if name in self.children}
        if parts.keys() - self.children.keys() or (is_model(value) and type(value) is not type(result)):
            yield self, result
        for name, child in self.children.items():
            yield from child.differences(parts.get(name, ABSENT))


class Source(NamedTuple):
    """The stored input of a value, and what the model makes of the stored document at that place."""

    stored: Json = ABSENT
    before: object = ABSENT


@dataclass(frozen=True)
class TreeBuilder:
    """Builds the trees of one model.

    Attributes:
        fields: The fields of the model's classes.
        secrets: The paths of the model's secret fields.
        to_plain: Dumps a value by its own type.
        shares_generated: Whether a value that a default factory has made counts as chosen.
    """

    fields: InputFields
    secrets: tuple[Path, ...]
    to_plain: Callable[[object], Json]
    shares_generated: bool

    def build(self, value: object, dump: Json, source: Source, path: Path) -> Node:
        """Return the tree of the object at a path, given its dump by alias with its secrets revealed."""
        return self._complete(Node(value, None, path, dump), source, reduce(secrets_below, path, self.secrets))

    def _complete(self, node: Node, source: Source, secrets: tuple[Path, ...]) -> Node:
        """Fill in a node that has only its dump."""
        value, dump = root_of(node.value), node.data
        node.is_stored = source.stored is not ABSENT
        node.is_unchanged = is_equal(value, root_of(source.before))
        node.is_secret = () in secrets or is_secret(value)
        is_model_group = isinstance(dump, dict) and self._fields_of(value) is not None
        is_mapping = isinstance(dump, dict) and isinstance(value, Mapping) and len(dump) == len(value)
        is_group = is_model_group or is_mapping
        is_list = isinstance(dump, list) and isinstance(value, list | tuple) and len(dump) == len(value)
        # An unchanged value is still divided if its input has the same shape, because it may lack what an edit needs.
        has_stored_items = is_list and 0 < len(as_list(source.stored)) == len(as_list(dump))
        has_stored_parts = has_stored_items or (is_group and isinstance(source.stored, dict))
        node.is_kept = node.is_stored and node.is_unchanged
        if node.is_kept and not has_stored_parts:
            node.data = source.stored
        elif is_group:
            self._divide_group(node, source, secrets)
        elif is_list:
            items = list(cast("Iterable[object]", value))
            node.children = {}
            for index, matched in enumerate(_matched(items, source)):
                child = Node(items[index], node, (*node.path, str(index)), as_list(dump)[index])
                node.children[str(index)] = self._complete(child, matched, secrets_below(secrets, index))
        return node

    def _divide_group(self, node: Node, source: Source, secrets: tuple[Path, ...]) -> None:
        value, before, dump = root_of(node.value), root_of(source.before), as_object(node.data)
        is_same_class = type(before) is type(value) or (isinstance(before, Mapping) and isinstance(value, Mapping))
        parts = parts_of(value, excluded=True) or {}
        old = (parts_of(before, excluded=True) or {}) if is_same_class else {}
        node.is_kept = is_same_class and isinstance(source.stored, dict)
        kept = as_object(source.stored) if node.is_kept else {}
        node.data = {name: data for name, data in kept.items() if name in parts or name not in old}
        declared = self._fields_of(value)
        keys = dict(zip(parts, dump, strict=True)) if declared is None else {}
        node.children = {}
        for name, part in parts.items():
            if declared is not None and name in declared:
                child = self._field(node, name, part, dump, declared[name])
            else:
                key = keys.get(name, name)
                child = Node(part, node, (*node.path, key), dump.get(key, ABSENT))
            steps = child.path[len(node.path) :]
            inner = Source(field_at(kept, steps) if has_field(kept, steps) else ABSENT, old.get(name, ABSENT))
            node.children[name] = self._complete(child, inner, reduce(secrets_below, steps, secrets))

    def _fields_of(self, value: object) -> dict[str, InputField] | None:
        return next((self.fields[kind] for kind in type(value).__mro__ if kind in self.fields), None)

    def _field(self, group: Node, name: str, value: object, dump: dict[str, Json], declared: InputField) -> Node:
        stored_paths = (path for path in declared.paths if has_field(group.data, path))
        path = next(stored_paths, min(declared.paths, key=len))
        is_unset = not self.shares_generated and name not in getattr(group.value, "model_fields_set", (name,))
        # Nobody can have edited an immutable value in place.
        is_generated = declared.factory is not None and is_unset and isinstance(value, Hashable) and not is_model(value)
        data: Json = ABSENT
        if declared.dump_key is not None and not is_generated:
            # The serializer of the whole model may have renamed the field.
            data = dump[declared.dump_key] if declared.dump_key in dump else self.to_plain(value)
        return Node(value, group, (*group.path, *path), data, declared, is_generated=is_generated)


def _matched(items: list[object], source: Source) -> list[Source]:
    """Return the source of each item of a list: an equal item wherever it was, or else the one in its place."""
    before = root_of(source.before)
    old = before if isinstance(before, list | tuple) else []
    is_aligned = isinstance(source.stored, list) and len(source.stored) == len(old)
    unused = dict(enumerate(map(Source, as_list(source.stored) if is_aligned else [ABSENT] * len(old), old)))
    found: dict[int, Source] = {}
    for index, item in enumerate(items):
        if index in unused and is_equal(item, unused[index].before):
            found[index] = unused.pop(index)
    for index, item in enumerate(items):
        places = () if index in found else (place for place, one in unused.items() if is_equal(item, one.before))
        if (place := next(iter(places), None)) is not None:
            found[index] = unused.pop(place)
    return [found.get(index) or unused.get(index, Source()) for index in range(len(items))]


def is_equal(one: object, other: object) -> bool:
    """Return whether two values are certainly the same. Unlike in Python, true differs from 1."""
    try:
        return one is other or (isinstance(one, bool) == isinstance(other, bool) and bool(one == other))
    except (ValueError, TypeError):  # The comparison of arrays has no truth value.
        return False


def is_model(value: object) -> bool:
    """Return whether a value is an instance of a pydantic model or a dataclass."""
    return isinstance(value, pydantic.BaseModel) or hasattr(type(value), "__dataclass_fields__")


def root_of(value: object) -> object:
    """Return the content of a ``RootModel``, or any other value as it is."""
    return value.root if isinstance(value, pydantic.RootModel) else value
