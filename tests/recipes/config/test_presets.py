"""An edit through the stored schema changes the named field in the program and nothing else, or is refused."""

from __future__ import annotations

import copy
import dataclasses
import json
import secrets
from typing import Annotated, Any

import pytest
from hypothesis import event, given, settings
from hypothesis import strategies as st
from pydantic import (
    AfterValidator,
    AliasChoices,
    BaseModel,
    BeforeValidator,
    Field,
    TypeAdapter,
    create_model,
    model_validator,
)

from recipes import Flag
from recipes.config.documents.document import DocumentFormat, Path, walk, write_document
from recipes.config.model.binding import Binding, raw_of, to_plain
from recipes.config.secrets.redaction import Redactor
from recipes.config.writing.schema_editor import SchemaEditor

NUMBERS = st.integers(1, 3)


class Program:
    """A running program, and an editor that knows only its stored schema."""

    def __init__(self, default: Any, format: DocumentFormat | None = "json", stored: Any = None) -> None:
        self._format = format
        self._binding = Binding("c", type(default), format)
        self._binding.generated.remember(default)
        self.schema = json.loads(json.dumps(self._binding.shared_schema(default)))
        self.editor = SchemaEditor("c", self.schema, format, Redactor(), check=True)
        self.stored = stored
        self.current = default

    def load(self, plain: Any) -> Any:
        self.stored = plain
        self.current = self._binding.read(raw_of(write_document(plain, self._format or "json"), self._format))
        return self.current

    def set(self, changes: dict[str, object]) -> Any:
        return self.load(self.editor.set(changes, self.stored))

    def leaves(self) -> dict[Path, Any]:
        plain = to_plain(self.current, TypeAdapter(type(self.current)))
        return {path: value for path, value in walk(plain) if not isinstance(value, dict | list)}


def parse(value: object) -> object:
    return int(value) if isinstance(value, str) else value


@st.composite
def models(draw: st.DrawFn, name: str = "M", depth: int = 2) -> tuple[Any, st.SearchStrategy[Any]]:
    """Draw a class, and a strategy for its instances."""
    is_dataclass = draw(st.booleans())
    declare: Any = dataclasses.field if is_dataclass else Field
    fields: dict[str, Any] = {}
    given_values = {}
    for field in "abc"[: draw(st.integers(2, 3))]:
        kinds = ["number", "validated", "random", "dict", "flag"]
        kind = draw(st.sampled_from(["group", "optional", "groups", "class", *kinds] if depth else kinds))
        annotation: Any = Annotated[int, BeforeValidator(parse), AfterValidator(abs)] if kind == "validated" else int
        values: st.SearchStrategy[Any] = NUMBERS
        if kind == "dict":
            annotation, values = dict[str, int], st.dictionaries(st.sampled_from("xy"), NUMBERS)
        elif kind == "flag":
            annotation, values = Flag, st.builds(Flag, enabled=st.booleans(), percent=NUMBERS)
        elif kind not in kinds:
            annotation, values = draw(models(name + field, depth - 1))
            if kind == "optional":
                annotation, values = annotation | None, values | st.none()
            elif kind == "groups":
                annotation, values = dict[str, annotation], st.dictionaries(st.sampled_from("xy"), values)
        default = draw(values)
        if kind == "random":
            declared = declare(default_factory=lambda: secrets.randbits(50))
        elif kind == "class":
            declared = declare(default_factory=annotation)
        elif is_dataclass or draw(st.booleans()):
            declared = declare(default_factory=lambda default=default: copy.deepcopy(default))
        else:
            declared = Field(default)
        fields[field] = (annotation, declared)
        given_values[field] = values
    if is_dataclass:
        model = dataclasses.make_dataclass(name, [(field, *rest) for field, rest in fields.items()])
    else:
        model = create_model(name, **fields)
    return model, st.fixed_dictionaries({}, optional=given_values).map(lambda values: model(**values))


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(st.data(), models(), st.sampled_from(["json", "yaml", "toml", None]))
def test_set_changes_exactly_the_named_field_or_is_refused(data: st.DataObject, model: Any, format: Any) -> None:
    program = Program(data.draw(model[1]), format)
    for value in range(10, 15):
        before = program.leaves()
        paths = [path for path, old in before.items() if type(old) in (int, float)]
        if not paths:
            return
        path = data.draw(st.sampled_from(paths))
        try:
            edited = program.editor.set({".".join(path): value}, program.stored)
        except ValueError as error:
            event("refused")
            if "would be lost" not in str(error):
                raise
        else:
            event("stored")
            program.load(edited)
            assert program.leaves() == before | {path: value}


class Database(BaseModel):
    host: str = Field("localhost", alias="hostName")
    pool: int = Field(5, ge=1)


class Replica(Database):
    lag: int = 1


class Files(BaseModel):
    pool: int = 1


class Settings(BaseModel):
    price: int = Field(10, ge=1)
    plain: Database = Database()
    main: Database = Database(hostName="s3cret")
    subclass: Database = Replica()
    union: Files | Database = Database()
    limits: dict[str, int] = {"s3cret": 10, "pro": 100}
    origins: Annotated[list[str], BeforeValidator(lambda text: text.split(","))] = []
    beta: Flag = Field(default_factory=lambda: Flag(True, 5))
    flags: dict[str, Flag] = {"a": Flag(True, 5), "b": Flag(True)}


def test_set_needs_no_other_fields_where_the_class_defaults_apply() -> None:
    program = Program(Settings())
    now = program.set({"plain.pool": 9, "beta.enabled": False, "flags.a.enabled": False, "origins": "a,b"})
    flags = {"a": Flag(False, 5), "b": Flag(True)}
    assert now == Settings(plain=Database(pool=9), beta=Flag(False, 5), flags=flags, origins="a,b")
    assert "s3cret" not in json.dumps(program.schema)


@pytest.mark.parametrize(
    ("field", "advice", "advised"),
    [
        ("main.pool", "set main.hostName in the same command", {"main.pool": 9, "main.hostName": "s3cret"}),
        ("limits.pro", "set all of it", {"limits": {"s3cret": 10, "pro": 9}}),
        ("union.pool", "set all of it", {"union": {"hostName": "localhost", "pool": 9}}),
        ("subclass.pool", "set all of it", {"subclass": {"hostName": "localhost", "pool": 9}}),
    ],
)
def test_refusal_to_reset_a_preset_gives_advice_that_works(field: str, advice: str, advised: dict[str, object]) -> None:
    program = Program(Settings())
    before = program.leaves()
    with pytest.raises(ValueError, match=advice):
        program.set({field: 9})
    program.set(advised)
    assert program.leaves() == before | {tuple(field.split(".")): 9}


def test_first_set_does_not_reset_the_default_argument() -> None:
    with pytest.raises(ValueError, match="set price in the same command"):
        Program(Settings(price=3)).set({"plain.pool": 9})


def test_only_errors_in_the_named_fields_block_an_edit() -> None:
    editor = Program(Settings()).editor
    assert editor.set({"plain.pool": 2}, {"price": 0}) == {"price": 0, "plain": {"pool": 2}}
    for field in ("price", "plain.pool"):
        with pytest.raises(ValueError, match=f"^{field}: should be at least 1"):
            editor.set({field: -1}, {"price": 0})


@pytest.mark.parametrize("field", ["main.hostName", "beta.percent"])
def test_unset_refuses_a_class_default_in_place_of_a_preset(field: str) -> None:
    program = Program(Settings(), stored={"main": {"hostName": "a"}, "beta": {"percent": 7}})
    with pytest.raises(ValueError, match="unset all of"):
        program.editor.unset([field], program.stored)
    assert program.load(program.editor.unset(["main", "beta"], program.stored)) == Settings()


def test_unset_in_a_tree_does_not_remove_a_group_with_presets() -> None:
    with pytest.raises(ValueError, match="cannot store an empty main"):
        Program(Settings(), None).editor.unset(["main.pool"], {"price": 1, "main": {"pool": 2}})


def test_validators_derive_fields_from_the_kept_factory_value() -> None:
    class Signed(BaseModel):
        price: int = 1
        key: str = Field(default_factory=secrets.token_hex)
        label: str = ""
        prices: list[int] = Field(default_factory=lambda: [0])

        @model_validator(mode="after")
        def derive(self) -> Signed:
            self.label = f"{self.key}/{self.price}"
            self.prices.append(self.price)
            return self

    default = Signed()
    now = Program(default).set({"price": 2})
    assert (now.key, now.label, now.prices) == (default.key, f"{default.key}/2", [0, 2])


@pytest.mark.parametrize("alias", ["database", "main_db"])
def test_group_that_is_stored_under_an_alias_is_not_hidden(alias: str) -> None:
    class Aliased(BaseModel, populate_by_name=True):
        main_db: dict[str, str] = Field({}, validation_alias=AliasChoices("db", "database"))

    stored = {alias: {"host": "main"}}
    editor = SchemaEditor("c", Program(Aliased()).schema, "json", Redactor(), check=True)
    with pytest.raises(ValueError, match=f"db is stored under its alias {alias}"):
        editor.set({"db.user": "ada"}, stored)
    with pytest.raises(ValueError, match="alias"):
        editor.unset(["db.host"], stored)
    edited = dataclasses.replace(editor, check=False).set({f"{alias}.user": "ada"}, stored)
    assert Aliased.model_validate(edited).main_db == {"host": "main", "user": "ada"}


def test_generated_values_follow_their_list_items() -> None:
    class Tenant(BaseModel):
        name: str
        key: str = Field(default_factory=secrets.token_hex)

    binding = Binding("c", create_model("Tenants", tenants=(list[Tenant], [])), "json")

    def keys(names: str) -> list[str]:
        document = json.dumps({"tenants": [{"name": name} for name in names]})
        return [tenant.key for tenant in binding.read(raw_of(document, "json")).tenants]

    a, b = keys("ab")
    assert keys("ba") == [b, a]
    assert keys("b") == [b]
    c, *others = keys("cab")
    assert others == [a, b]
    assert c not in others
    # Renaming an item in place ("a" to "A") keeps its generated key.
    assert keys("cAb") == [c, a, b]
    assert len(set(keys("aAbb"))) == 4
    assert keys("aAbb") == keys("aAxb")
