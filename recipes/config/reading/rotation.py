"""Decides which changes of a model's secret files to accept.

If a file is missing, empty or invalid, its field keeps the last accepted value. That blocks neither changes of the
other files nor changes of the documents. The methods read files and run validators, so call them through
``call_user_code``.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from typing import Generic

from recipes.client.types import Json
from recipes.config.documents.document import Path, Raw
from recipes.config.model.binding import Model
from recipes.config.reading.callbacks import differs
from recipes.config.reading.loader import Invalid, LoadedConfig, Loader
from recipes.config.secrets.secret_files import Contents, FileField, Reading

POLL_SECONDS = 1.0
"""How often the files are checked.

A change is used only after two consecutive checks have seen it, so that a half-written file is ignored.
"""


class Rotation(Generic[Model]):
    """Follows the secret files of one open configuration.

    Attributes:
        rejection: Why some files are not used, or "".
    """

    def __init__(self, loader: Loader[Model]) -> None:
        self._loader = loader
        self._files = loader.binding.files
        self._polled: Reading | None = None
        # These are the paths of all secret files that have been seen so far.
        self._paths: frozenset[str] = frozenset()
        self.rejection = ""
        # Accept the files' initial contents, because there are no earlier values to keep.
        reading = self._files.read()
        self._settle(reading)
        self._files.accepted = None if reading.unreadable else reading.contents

    @property
    def is_due(self) -> bool:
        """Whether to call :meth:`apply`. Rejected files are retried, because they may be valid with a new document."""
        return self._settled.contents != self._files.accepted or bool(self._settled.unreadable or self.rejection)

    def poll(self) -> bool:
        """Check the files, and return whether they have new contents that have not changed since the previous check."""
        reading = self._files.read()
        # Compare the contents too, because a write can begin after the stamp was taken and before its file is read.
        has_settled = reading == self._polled and reading[1:] != self._settled[1:]
        self._polled = reading
        if has_settled:
            self._settle(reading)
        return has_settled

    def apply(self, in_use: LoadedConfig[Model], newest: Sequence[Raw]) -> LoadedConfig[Model]:
        """Accept the changed files that are valid, and return the settings in use, reloaded with those files.

        Args:
            in_use: The settings in use.
            newest: The active version of each layer. A file that is valid only with those versions is accepted too.
        """
        reading = self._settled
        accepted = self._files.accepted or {}
        files = (f"file of {name}" if name else f"files of {kind.__name__}" for kind, name in reading.unreadable)
        reasons = [f"the {one} cannot be read or parsed" for one in files]
        changed = [
            field
            for field in {**accepted, **reading.contents}
            if reading.is_readable(field) and accepted.get(field, ...) != reading.contents.get(field, ...)
        ]
        lost = [one for one in changed if self._is_lost((one.name,), accepted.get(one), reading.contents.get(one, ""))]
        pending = [field for field in changed if field not in lost]

        # Files that belong together, such as a certificate and its key, are valid only together. So try all changes
        # first, then all but one, and then each alone.
        error = ""
        all_but_one = [[field for field in pending if field != omitted] for omitted in pending]
        for fields in (list(pending), *all_but_one, *([field] for field in pending)):
            if fields and set(fields) <= set(pending):
                contents = _updated(accepted, reading.contents, fields)
                loaded = self._load(contents, in_use.raws)
                if not isinstance(loaded, Invalid):
                    in_use = loaded
                elif isinstance(self._load(contents, newest), Invalid):
                    error = error or loaded.error.reason
                    continue
                accepted = contents
                pending = [field for field in pending if field not in fields]
        if pending:
            reasons.append(f"the file of {', '.join(field.name for field in pending)} is invalid: {error}")

        # Report a missing or empty file only if the settings depend on it. They do not if, for example, a document
        # overrides the file's field.
        upcoming = self._load(accepted, newest) if lost else in_use
        needed = in_use if isinstance(upcoming, Invalid) else upcoming
        for field in lost:
            loaded = self._load(_updated(accepted, reading.contents, [field]), needed.raws)
            if isinstance(loaded, Invalid) or differs(loaded.model, needed.model):
                reasons.append(f"the file of {field.name} is missing or empty")

        self._files.accepted = accepted
        self.rejection = "; ".join(sorted(reasons))
        return in_use

    def _is_lost(self, path: Path, old: Json, new: Json) -> bool:
        """Return whether the secret file of a field, or of one of its nested fields, is now missing or empty."""
        if not (isinstance(old, dict) and isinstance(new, dict)):
            # A nested value that never had its own file is an entry in a JSON file, and may have been removed on
            # purpose.
            return new == "" and (len(path) == 1 or self._has_had_file(path))
        changed = (name for name in old if old[name] != new.get(name))
        return any(self._is_lost((*path, name), old[name], new.get(name, "")) for name in changed)

    def _has_had_file(self, path: Path) -> bool:
        """Return whether a nested field has ever had a file of its own, such as ``db/password`` or ``db__password``."""
        name = re.compile(r"[\W_]+".join(map(re.escape, path)) + r"($|[\W_])", re.IGNORECASE)
        return any(map(name.search, self._paths))

    def _settle(self, reading: Reading) -> None:
        self._settled = reading
        self._paths = self._paths.union(path for path, *_ in reading.stamp or ())

    def _load(self, contents: Contents, raws: Sequence[Raw]) -> LoadedConfig[Model] | Invalid:
        with self._files.trying(contents):
            return self._loader.load(raws)


def _updated(old: Contents, new: Contents, fields: Collection[FileField]) -> Contents:
    """Return ``old`` with the given fields taken from ``new``. A field that ``new`` lacks is removed."""
    kept = {field: value for field, value in old.items() if field not in fields}
    return kept | {field: new[field] for field in fields if field in new}
