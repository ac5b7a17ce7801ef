"""Generates a settings model, a valid document for it, and a split of that document into layers."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random
from typing import Annotated, Any, Literal

from pydantic import AliasChoices, AliasPath, ConfigDict, Field, create_model, model_validator

Layers = dict[int, Any]
"""The part of a value that each layer holds. Higher numbers are stronger."""

OWN = 2
"""The layer of the own document. Those below it are bases."""


@dataclass
class Sample:
    """A type, a valid value, and the layers that must merge to that value."""

    annotation: Any
    whole: Any
    layers: Layers


class Generator:
    def __init__(self, seed: int) -> None:
        self._rng = Random(seed)

    def document(self) -> Sample:
        return self._model(2, [0, 1, OWN])

    def _value(self, depth: int, layers: list[int]) -> Sample:
        kinds = [self._number, self._model, self._optional, self._mapping, self._list, self._union, self._union]
        return self._rng.choice(kinds if depth else [self._number])(depth - 1, layers)

    def _number(self, depth: int, layers: list[int]) -> Sample:
        values = {layer: self._rng.randrange(1, 1000) for layer in self._some(layers)}
        return Sample(int, values[max(values)], values)

    def _optional(self, depth: int, layers: list[int]) -> Sample:
        inner = self._model(depth, layers)
        if self._rng.random() < 0.3:
            return Sample(inner.annotation | None, None, inner.layers | {layers[-1]: None})
        return Sample(inner.annotation | None, inner.whole, {layers[0]: None} | inner.layers)

    def _mapping(self, depth: int, layers: list[int]) -> Sample:
        inner = self._value(depth, layers)
        parts = {layer: {"eu": part} for layer, part in inner.layers.items()}
        parts.setdefault(self._rng.choice(layers), {})["us"] = inner.whole
        return Sample(dict[str, inner.annotation], {"eu": inner.whole, "us": inner.whole}, parts)

    def _list(self, depth: int, layers: list[int]) -> Sample:
        layer = self._rng.choice(layers)
        inner = self._value(depth, [layer])
        return Sample(list[inner.annotation], [inner.whole], {layers[0]: [0, 0], layer: [inner.layers[layer]]})

    def _union(self, depth: int, layers: list[int]) -> Sample:
        """Return a union whose variants share the field ``port``. The weakest layer may choose the other variant."""
        style = self._rng.choice(["discriminator", "literal", "names"])
        is_replaced = len(layers) > 1 and self._rng.random() < 0.5
        inner = self._model(depth, layers[1:] if is_replaced else layers)
        if style == "names":
            chosen = create_model("Ftp", __base__=inner.annotation, host=(str, ...), port=(int, 21))
            other = create_model("S3", bucket=(str, ...), port=(int, 443))
            tag, other_tag = {"host": "a"}, {"bucket": "b"}
        else:
            chosen = create_model("Ftp", __base__=inner.annotation, kind=(Literal["ftp"], ...), port=(int, 21))
            other = create_model("S3", kind=(Literal["s3"], ...), port=(int, 443))
            tag, other_tag = {"kind": "ftp"}, {"kind": "s3"}
        inner.layers[min(inner.layers) if is_replaced else self._rng.choice(list(inner.layers))] |= tag
        if is_replaced:
            inner.layers[layers[0]] = {**other_tag, "port": 9000}
        union = Annotated[other | chosen, Field(discriminator="kind")] if style == "discriminator" else other | chosen
        return Sample(union, inner.whole | tag, inner.layers)

    def _model(self, depth: int, layers: list[int]) -> Sample:
        rng = self._rng
        config = ConfigDict(extra=rng.choice(["ignore", "allow", "forbid"]), populate_by_name=rng.random() < 0.5)
        group = Sample(None, {}, {})
        fields: dict[str, Any] = {}
        validators = {}
        foreign = ["foreign"]
        for name in ("a", "b")[: rng.randint(1, 2)]:
            inner = self._value(depth, layers)
            alias, paths = self._alias(name, is_scalar=inner.annotation is int)
            if alias is None or config["populate_by_name"]:
                paths.append([name])
            else:
                foreign.append(name)
            fields[name] = (inner.annotation, Field(rng.choice([..., None]), validation_alias=alias))
            self._add(group, inner, paths)
        if rng.random() < 0.25:
            fields["size"] = (int, 0)
            validators["rename"] = rng.choice([_RENAME_BEFORE, _RENAME_AROUND])
            self._add(group, self._number(0, layers), [["old_size"]])
        if config["extra"] == "allow":
            self._add(group, self._number(0, layers), [["option"]])
        elif min(group.layers) != OWN:
            group.layers[min(group.layers)][rng.choice(foreign)] = "for another model"
        group.annotation = create_model("Group", __config__=config, __validators__=validators, **fields)
        return group

    def _alias(self, name: str, *, is_scalar: bool) -> tuple[Any, list[list[str]]]:
        first, second = f"{name}1", f"{name}2"
        choices = [(None, []), (first, [[first]]), (AliasChoices(first, second), [[first], [second]])]
        if is_scalar:
            choices.append((AliasChoices(first, AliasPath(second, "value")), [[first], [second, "value"]]))
        return self._rng.choice(choices)

    def _add(self, group: Sample, field: Sample, paths: list[list[str]]) -> None:
        """Add a field to a group. Each layer spells it in its own way."""
        group.whole |= _nested(paths[0], field.whole)
        for layer, part in field.layers.items():
            group.layers.setdefault(layer, {}).update(_nested(self._rng.choice(paths), part))

    def _some(self, layers: list[int]) -> list[int]:
        return self._rng.sample(layers, self._rng.randint(1, len(layers)))


def _nested(path: list[str], value: Any) -> Any:
    return {path[0]: _nested(path[1:], value)} if path else value


def _renamed(data: dict[str, Any]) -> dict[str, Any]:
    return {name.removeprefix("old_"): value for name, value in data.items()}


_RENAME_BEFORE = model_validator(mode="before")(lambda cls, data: _renamed(data))
_RENAME_AROUND = model_validator(mode="wrap")(lambda cls, data, handler: handler(_renamed(data)))
