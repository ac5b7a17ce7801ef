"""A write to a generated model is judged by a process with another environment.

That reader must get the changed value and keep all its others, and the document must have nothing from the writer's
environment or from a base. These edits are ordinary, so a refusal fails too.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from random import Random
from typing import Any

import pytest
from pydantic import BaseModel, create_model
from pydantic_settings import BaseSettings

from recipes.config.documents.model_tree import parts_of, with_parts
from recipes.config.json_schema.bases import Base
from recipes.config.model.binding import Binding, raw_of
from recipes.config.writing.model_editor import ModelEditor
from tests.recipes.config.settings_forms import DERIVED, Local, LocalForms

pytestmark = pytest.mark.slow

SEEDS = range(24)

BASE = json.dumps({"shared": {"host": "of the base"}})
NEW_PORT = 99

Steps = tuple[Any, ...]


class WithEnvironment(BaseSettings, env_prefix="FORMS_", env_nested_delimiter="__"):
    pass


def ports_in(value: Any, steps: Steps = ()) -> Iterator[Steps]:
    if isinstance(value, Local):
        yield (*steps, "port")
    for name, part in (parts_of(value) or {}).items():
        yield from ports_in(part, (*steps, name))


def with_new_port(value: Any, steps: Steps) -> Any:
    if not steps:
        return NEW_PORT
    change = {steps[0]: with_new_port(parts_of(value)[steps[0]], steps[1:])}
    return value.model_copy(update=change) if isinstance(value, BaseModel) else with_parts(value, change)


@pytest.mark.parametrize("seed", SEEDS)
def test_reader_gets_the_change_and_keeps_its_other_values(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = Random(seed)
    form = LocalForms(seed).settings()
    parent = rng.choice([BaseModel, WithEnvironment])
    has_base = rng.random() < 0.5
    model = create_model("Root", __base__=parent, drawn=(form.annotation, ...), shared=(Local, ...))
    stored = {"drawn": form.draw(), "shared": {"token": "$PROCESS"}}

    def start(process: str, document: Any) -> tuple[Any, ModelEditor[Any]]:
        monkeypatch.setenv("PROCESS", f"of the {process}")
        monkeypatch.setenv("FORMS_SHARED__PASSWORD", f"password of the {process}")
        binding = Binding("c", model, "json")
        bases = [binding.parse(raw_of(BASE, "json"), Base("base", "json"))] if has_base else None
        return binding.read(raw_of(json.dumps(document), "json"), bases or ()), ModelEditor(binding, bases)

    seen, _ = start("reader", stored)
    *drawn, shared = ports_in(seen)
    for steps in (shared, *rng.sample(drawn, min(len(drawn), 1))):
        current, editor = start("writer", stored)
        changed = with_new_port(current, steps)
        documents = {"update by name": editor.edit(stored, {".".join(map(str, steps)): NEW_PORT}, None)}
        # Writing an object is not supported if a validator renames the stored fields (old_*), as the manual states.
        if "old_" not in json.dumps(stored[steps[0]]):
            documents["update with an object"] = editor.edit(stored, {steps[0]: getattr(changed, steps[0])}, None)
            documents["publish"] = json.loads(editor.write(changed, stored))
        for write, document in documents.items():
            assert not any(text in json.dumps(document) for text in ("of the writer", "of the base", DERIVED)), write
            assert start("reader", document)[0] == with_new_port(seen, steps), write
