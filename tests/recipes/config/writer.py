"""Runs the writer of settings without a server."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator

from recipes.config.json_schema.bases import Base
from recipes.config.model.binding import Binding, raw_of
from recipes.config.writing.model_editor import ModelEditor

Expanded = Annotated[str, AfterValidator(os.path.expandvars)]


class Writer:
    """A process that has read a document. Its methods return the document that they would store."""

    def __init__(self, stored: Any, model: Any, *, base: Any = None, format: Any = "json") -> None:
        binding = Binding("c", model, format)
        bases = None if base is None else [binding.parse(raw_of(json.dumps(base), "json"), Base("base", "json"))]
        self._editor = ModelEditor(binding, bases)
        self._stored = stored
        self._read = lambda: binding.read(raw_of(json.dumps(stored), format), bases or ())

    @property
    def current(self) -> Any:
        return self._read()

    def update(self, changes: dict[str, Any]) -> Any:
        return self._editor.edit(self._stored, changes, None)

    def publish(self, changes: dict[str, Any]) -> Any:
        return json.loads(self._editor.write(self.current.model_copy(update=changes), self._stored))


Write = Callable[[Writer, dict[str, Any]], Any]

both_writes = pytest.mark.parametrize("write", [Writer.update, Writer.publish])
