"""Generates settings models that combine and nest ordinary pydantic forms, together with input for them."""

from __future__ import annotations

import enum
import os
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from random import Random
from typing import Annotated, Any, Literal

from pydantic import (
    AfterValidator,
    AliasChoices,
    AliasPath,
    BaseModel,
    BeforeValidator,
    ByteSize,
    ConfigDict,
    Field,
    ImportString,
    Json,
    PlainSerializer,
    RootModel,
    Secret,
    SecretStr,
    computed_field,
    create_model,
    model_validator,
)
from pydantic.alias_generators import to_camel

DERIVED = "derived from "
"""Every value that a validator derives begins with this."""


@dataclass
class Form:
    """A type, a function that draws input for it, and whether the dump of each value is input for that value."""

    annotation: Any
    draw: Callable[[], Any]
    default: Any = ...
    is_reversible: bool = True


class Level(enum.Enum):
    INFO = "info"
    DEBUG = "debug"

    @classmethod
    def _missing_(cls, value: object) -> Level | None:
        return cls.__members__.get(str(value))


def _split(value: Any) -> Any:
    return value.split(",") if isinstance(value, str) else value


_SCALARS: list[tuple[Any, list[Any], Any]] = [
    (int, [1, 2, "3"], 1),
    (int | None, [None, 2], 1),
    (timedelta, ["PT5M", 30], timedelta(1)),
    (Decimal, ["1.10", "2"], Decimal(1)),
    (ByteSize, ["5MiB", 7], ...),
    (Level, ["DEBUG", "info"], Level.INFO),
    (SecretStr, ["s3cret", "s3cond"], SecretStr("")),
    (Secret[str], ["s3cret", "s3cond"], ...),
    (Json[list[int]], ["[1]", "[2, 3]"], ...),
    (ImportString, ["math.cos", "math.sin"], ...),
    (RootModel[list[int]], [[1], [2, 3]], ...),
    (Annotated[list[str], BeforeValidator(_split)], ["a,b", ["c"]], []),
    (Annotated[list[int], BeforeValidator(lambda value: value or [])], [None, [2]], [1]),
]

_IRREVERSIBLE: list[tuple[Any, list[Any], Any]] = [
    (Annotated[float, AfterValidator(lambda percent: percent / 100)], [5, 20], 0.5),
    (Annotated[str, PlainSerializer(lambda _: "***")], ["token", "other"], ""),
    (create_model("Hidden", token=(str, Field("", exclude=True))), [{"token": "a"}, {}], ...),
    (Annotated[list[str], BeforeValidator(lambda text: text.split(","))], ["a,b", "c"], []),
]


class Derived(BaseModel):
    host: str = "localhost"
    url: str | None = None

    @model_validator(mode="after")
    def derive(self) -> Derived:
        self.url = self.url or DERIVED + self.host
        return self

    @computed_field  # type: ignore[prop-decorator]
    @property
    def label(self) -> str:
        return DERIVED + self.host

    @model_validator(mode="before")
    @classmethod
    def expand(cls, data: Any) -> Any:
        return {"host": data} if isinstance(data, str) else data


class Forms:
    def __init__(self, seed: int) -> None:
        self._rng = Random(seed)

    def settings(self) -> Form:
        """Return a model that also has the field ``live``, which no drawn input sets."""
        return self._model(2, live=(bool, True))

    def _any(self, depth: int) -> Form:
        kinds = [self._scalar, self._derived, self._model, self._model, self._list, self._mapping, self._union]
        return self._rng.choice(kinds if depth else [self._scalar, self._scalar, self._derived])(depth - 1)

    def _scalar(self, depth: int) -> Form:
        is_reversible = self._rng.random() < 0.85
        annotation, inputs, default = self._rng.choice(_SCALARS if is_reversible else _IRREVERSIBLE)
        return Form(annotation, lambda: self._rng.choice(inputs), default, is_reversible)

    def _derived(self, depth: int) -> Form:
        inputs = ["short", {"host": "a"}, {"host": "b", "url": "chosen"}, {}]
        return Form(Derived, lambda: self._rng.choice(inputs), self._rng.choice([Derived(), Derived(host="main")]))

    def _list(self, depth: int) -> Form:
        item = self._any(depth)
        draw = lambda: [item.draw() for _ in range(self._rng.randrange(3))]  # noqa: E731
        return Form(list[item.annotation], draw, [], item.is_reversible)

    def _mapping(self, depth: int) -> Form:
        entry = self._any(depth)
        draw = lambda: {key: entry.draw() for key in self._rng.sample("xyz", 2)}  # noqa: E731
        return Form(dict[str, entry.annotation], draw, {}, entry.is_reversible)

    def _union(self, depth: int) -> Form:
        variants = {tag: self._model(depth, kind=(Literal[tag], tag)) for tag in ("s3", "ftp")}

        def draw() -> Any:
            tag = self._rng.choice(list(variants))
            return {"kind": tag, **variants[tag].draw()}

        first, second = (one.annotation for one in variants.values())
        union = Annotated[first | second, Field(discriminator="kind")]
        return Form(union, draw, ..., all(one.is_reversible for one in variants.values()))

    def _model(self, depth: int, **fields: Any) -> Form:
        rng = self._rng
        is_camel = rng.random() < 0.2
        config = ConfigDict(extra=rng.choice(["ignore", "allow", "forbid"]))
        if is_camel:
            config["alias_generator"] = to_camel
        members = []
        for name in ("max_size", "min_size", "pool_size")[: rng.randint(1, 3)]:
            form = self._any(max(depth, 0))
            options, paths = ({}, [[to_camel(name)]]) if is_camel else self._names(name)
            default = rng.choice([..., form.default, form.default])
            fields[name] = (form.annotation, Field(default, **options))
            members.append((form, paths, default is ...))

        def draw() -> Any:
            group: dict[str, Any] = {"extra": 1} if config["extra"] == "allow" and rng.random() < 0.5 else {}
            for form, paths, is_required in members:
                if is_required or rng.random() < 0.6:
                    outer, *inner = rng.choice(paths)
                    group[outer] = {inner[0]: form.draw()} if inner else form.draw()
            return group

        validators: Any = {"rename": _RENAME} if any("old_" in paths[-1][0] for _, paths, _ in members) else {}
        model = create_model("Group", __config__=config, __validators__=validators, **fields)
        return Form(model, draw, ..., all(form.is_reversible for form, _, _ in members))

    def _names(self, name: str) -> tuple[dict[str, Any], list[list[str]]]:
        """Return the options of a field, and the paths at which a document may have it."""
        upper = name.upper()
        choices: list[tuple[dict[str, Any], list[list[str]]]] = [
            ({}, [[name]]),
            ({}, [[name]]),
            ({}, [[name], [f"old_{name}"]]),
            ({"validation_alias": upper}, [[upper]]),
            ({"serialization_alias": upper}, [[name]]),
            ({"validation_alias": AliasChoices(name, upper)}, [[name], [upper]]),
            ({"validation_alias": AliasPath(upper, "value")}, [[upper, "value"]]),
        ]
        return self._rng.choice(choices)


class Local(BaseModel):
    """A model with values that differ between processes, as the variable ``PROCESS`` does."""

    host: str = "localhost"
    port: int = 1
    password: SecretStr = SecretStr("")
    token: Annotated[str, AfterValidator(os.path.expandvars)] = ""
    region: str = Field(default_factory=lambda: os.environ["PROCESS"])
    url: str = ""

    @model_validator(mode="after")
    def derive(self) -> Local:
        self.url = self.url or f"{DERIVED}{self.host}, {self.region} and {self.password.get_secret_value()}"
        return self


class LocalForms(Forms):
    """Generates models in which many fields are a :class:`Local`."""

    def _any(self, depth: int) -> Form:
        if depth > 0 or self._rng.random() < 0.4:
            return super()._any(depth)
        inputs = [{}, {"host": "a", "token": "$PROCESS"}, {"port": 2, "region": "chosen"}, {"url": "chosen"}]
        return Form(Local, lambda: self._rng.choice(inputs))


def _renamed(data: Any) -> Any:
    """Let legacy names override the declared ones."""
    if not isinstance(data, dict):
        return data
    return {name.removeprefix("old_"): data[name] for name in sorted(data, key=lambda name: name.startswith("old_"))}


_RENAME = model_validator(mode="before")(lambda cls, data: _renamed(data))
