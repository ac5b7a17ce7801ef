"""The files in the ``secrets_dir`` of a model's pydantic-settings classes.

Such a class reads its files whenever it is validated, so a file that is empty or half written would reach the settings
with the next change of a document. Validation therefore uses the *accepted* contents, which are the last ones found to
be complete and valid. While the files differ from the accepted contents, the class is told to read no files, and gets
the accepted values as input instead. A nested class that cannot take such input is replaced by its instance from the
settings in use. If a class builds its own source of secret files, that source is replaced with one that supplies the
accepted values. :mod:`recipes.config.reading.rotation` decides what to accept.

A change is noticed by ``stat``, which follows symbolic links, since Kubernetes replaces a volume's files by changing
one link. The class's sources may be slow, so they are run only after such a change. Call this module through
``call_user_code``.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple, TypeAlias, TypeVar, cast

from recipes.client.types import Json
from recipes.config.documents.document import Path, has_field, is_inside, value_at
from recipes.config.documents.model_tree import SCALARS, declared_fields, editable_copy, parts_of
from recipes.config.json_schema.bases import merge
from recipes.config.json_schema.editing import assign
from recipes.config.secrets.own_secrets import texts_in
from recipes.config.secrets.settings_sources import (
    WITHOUT_FILES,
    as_directories,
    create_without_files,
    from_files,
    has_custom_sources,
    ignores_arguments,
    own_directories,
    spellings_of,
)

T = TypeVar("T")

Stamp: TypeAlias = frozenset[tuple[str, int, int, int, int]]
"""Identifies a state of the files by the path, inode, mtime, ctime and size of each."""


class FileField(NamedTuple):
    """A field that a file supplies. ``name`` is the key under which the class gets the value."""

    kind: type
    name: str


Contents: TypeAlias = Mapping[FileField, Json]


class Reading(NamedTuple):
    """The result of reading the secret files once.

    Attributes:
        stamp: Identifies that state of the files.
        contents: The value that the files supply for each field.
        unreadable: The fields whose files cannot be read or parsed. The name "" stands for all fields of a class.
    """

    stamp: Stamp | None
    contents: Contents
    unreadable: frozenset[FileField] = frozenset()

    def is_readable(self, field: FileField) -> bool:
        """Return whether a field's file could be read and parsed, so that ``contents`` is reliable for that field."""
        names = {"", *spellings_of(*field)}
        return not any(one.kind is field.kind and one.name.casefold() in names for one in self.unreadable)


class _Place(NamedTuple):
    """A pydantic-settings instance within the settings, with its path and its field's default factory."""

    path: Path
    value: object
    factory: object

    @property
    def kind(self) -> type:
        """The instance's class."""
        return type(self.value)


class _InUse(NamedTuple):
    """The pydantic-settings instances in use, and the document data and file contents that they were built from."""

    places: list[_Place]
    plain: Json
    contents: Contents

    def can_supply(self, place: _Place, plain: Json, contents: Contents) -> bool:
        """Return whether the instance in use equals the one that ``plain`` and ``contents`` would produce."""
        has_input = has_field(plain, place.path) or has_field(self.plain, place.path)
        fields = [field for field in {**contents, **self.contents} if field.kind is place.kind]
        has_same_files = all(contents.get(field) == self.contents.get(field) for field in fields)
        return has_same_files and (ignores_arguments(place.kind) or not has_input)


class SecretFiles:
    """The secret files of one model.

    Attributes:
        accepted: The contents that validation uses, or None if it reads the files directly.
    """

    def __init__(self, classes: Iterable[Any]) -> None:
        self._own_directories: dict[Any, list[Any]] = {kind: [] for kind in classes}
        self._classes = [kind for kind in self._own_directories if kind.model_config.get("secrets_dir")]
        self.accepted: Contents | None = None
        self._last = Reading(None, {})
        self._in_use = _InUse([], None, {})
        self._trial = threading.local()

    def find(self) -> bool:
        """Return whether there are secret files.

        To learn the directories, this runs each class's ``settings_customise_sources``, which may use the network.
        """
        for kind in self._own_directories:
            if found := own_directories(kind):
                self._own_directories[kind] = found
                self._classes = list(dict.fromkeys((*self._classes, kind)))
        return bool(self._classes)

    def read(self) -> Reading:
        """Return the current contents of the files."""
        stamp = self._stamp()
        reading = self._last
        # If the last read failed, read the files again even if none has changed, because the cause of the failure may
        # lie outside the files.
        if stamp != reading.stamp or reading.unreadable:
            inputs = {kind: from_files(kind) for kind in self._classes}
            contents = {FileField(kind, name): one[name] for kind, (one, _) in inputs.items() for name in one}
            unreadable = (FileField(kind, name) for kind, (_, broken) in inputs.items() for name in broken)
            reading = Reading(stamp, contents, frozenset(unreadable))
            self._last = reading
        return reading

    def texts(self) -> set[str]:
        """Return the values that the files had when they were last read, and the accepted ones."""
        return texts_in([*self._last.contents.values(), *(self.accepted or {}).values()])

    def locate(self, model: object, plain: Json) -> None:
        """Record the pydantic-settings instances within ``model``, and the data ``plain`` that they were built from."""
        places = [place for place in _places_in(model, (), None, ()) if place.kind in self._classes]
        self._in_use = _InUse(places, plain, self.accepted or {})

    @contextmanager
    def trying(self, contents: Contents) -> Iterator[None]:
        """Within the block, make this thread validate with ``contents`` instead of the accepted contents."""
        self._trial.contents = contents
        try:
            yield
        finally:
            self._trial.contents = None

    def validate(self, validate: Callable[[Json], T], validate_objects: Callable[[Any], T], plain: Json) -> T:
        """Validate some data with the accepted contents of the files.

        Args:
            validate: Validates plain data.
            validate_objects: Validates data that contains instances of the model's classes.
            plain: The data.

        Raises:
            ValueError: The files have changed, and a class cannot be given the accepted contents.
        """
        trial = getattr(self._trial, "contents", None)
        wanted = self.accepted if trial is None else trial
        reading = self.read()
        if wanted is None:
            return validate(plain)
        # If the files have the wanted contents, let the class read them. Use the outcome only if the files did not
        # change during the validation.
        if reading.contents == wanted and not reading.unreadable:
            try:
                result = validate(plain)
            except Exception:
                if self._stamp() == reading.stamp:
                    raise
            else:
                if self._stamp() == reading.stamp:
                    return result
        in_use = self._in_use
        kept: list[Path] = []
        created: list[_Place] = []
        for place in in_use.places:
            if _is_constant_default(plain, place) or is_inside(place.path, kept):
                continue
            if self._own_directories[place.kind] and _is_created_from_input(plain, place):
                created.append(place)
            elif _is_created_from_input(plain, place) and not ignores_arguments(place.kind):
                plain = _with_contents(plain, place, wanted)
            elif in_use.can_supply(place, plain, wanted):
                plain = assign(plain, {place.path: cast(Json, place.value)})
                kept.append(place.path)
            else:
                name = place.kind.__name__
                raise ValueError(f"the secret files of {name} have changed, and it cannot keep the earlier ones")
        # Inner instances come first, because they are arguments of the outer ones.
        for place in reversed(created):
            if isinstance(group := value_at(plain, place.path, {}), dict):
                contents = {field.name: value for field, value in wanted.items() if field.kind is place.kind}
                instance = create_without_files(place.kind, *editable_copy((group, contents)))
                plain = assign(plain, {place.path: cast(Json, instance)})
        return validate_objects(plain) if kept or created else validate(plain)

    def _stamp(self) -> Stamp:
        files = set()
        for kind in self._classes:
            for directory in (*as_directories(kind.model_config.get("secrets_dir")), *self._own_directories[kind]):
                for path in _paths_in(os.path.expanduser(directory), is_recursive=has_custom_sources(kind)):
                    # A dangling symlink is skipped, so the caller sees it as a missing file.
                    with suppress(OSError):
                        found = os.stat(path)
                        # Record the attributes that reveal a change of the file. On Windows, `st_ctime` is the creation
                        # time, so it does not reveal a later write.
                        files.add((path, found.st_ino, found.st_mtime_ns, found.st_ctime_ns, found.st_size))
        return frozenset(files)


def _paths_in(directory: str, *, is_recursive: bool) -> Iterator[str]:
    """Yield the paths in a directory, if it exists. Only a class with custom sources needs ``is_recursive``."""
    for parent, directories, names in os.walk(directory):
        yield from (os.path.join(parent, name) for name in (*directories, *names))
        if not is_recursive:
            return


def _places_in(value: object, path: Path, factory: object, enclosing: tuple[int, ...]) -> Iterator[_Place]:
    if id(value) in enclosing:
        return
    yield _Place(path, value, factory)
    fields = declared_fields(value)
    for name, part in (parts_of(value) or {}).items():
        if type(part) in SCALARS:
            continue
        field = fields.get(name)
        key = str(name) if field is None else field.key
        yield from _places_in(part, (*path, key), field and field.factory, (*enclosing, id(value)))


def _is_constant_default(plain: Json, place: _Place) -> bool:
    return place.factory is None and not has_field(plain, place.path)


def _is_created_from_input(plain: Json, place: _Place) -> bool:
    """Return whether the files' contents can be passed to an instance as input.

    That is impossible if a custom default factory creates the instance, because the input would replace that factory's
    result.
    """
    return has_field(plain, place.path) or place.factory is place.kind


def _with_contents(plain: Json, place: _Place, contents: Contents) -> Json:
    """Return ``plain`` changed so that one instance gets ``contents`` and reads no files. Stored values win."""
    group = value_at(plain, place.path, {})
    if not isinstance(group, dict):
        return plain
    group = {**group, **WITHOUT_FILES}
    for (kind, name), value in contents.items():
        if kind is place.kind:
            key = next((one for one in group if one.casefold() in spellings_of(kind, name)), name)
            group[key] = merge([value, group[key]], {}) if key in group else value
    return assign(plain, {place.path: group})
