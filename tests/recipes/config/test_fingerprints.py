"""The items of a changed list find their stored input by equality, without a comparison of all pairs."""

from __future__ import annotations

import dataclasses
import os
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable
from datetime import UTC, datetime
from decimal import Decimal
from enum import StrEnum
from ipaddress import IPv6Address
from typing import Annotated, Any
from unittest.mock import Mock

import pytest
from pydantic import AnyUrl, BaseModel, BeforeValidator, RootModel, SecretStr, create_model

from recipes import Flag
from recipes.config.model import input_tree
from recipes.config.model.input_tree import fingerprints
from tests.recipes.config.writer import Expanded, Write, Writer, both_writes


class Box(BaseModel):
    name: str = ""
    content: Any = None


class Server(BaseModel, frozen=True):
    name: str
    role: str = ""
    weight: int = 0
    password: Expanded = ""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Server) and self.name == other.name


class Access(BaseModel):
    key: Annotated[SecretStr, BeforeValidator(os.path.expandvars)]
    ports: set[int]


@dataclasses.dataclass
class Host:
    name: str
    note: str = dataclasses.field(default="", compare=False)


@dataclasses.dataclass(eq=False)
class HostWithPort(Host):
    port: int = 0


@dataclasses.dataclass
class AnyCaseHost(Host):
    def __eq__(self, other: object) -> bool:
        return isinstance(other, Host) and self.name.lower() == other.name.lower()


class Level(StrEnum):
    LOW = "low"


def list_of(item: Any) -> Any:
    return create_model("Settings", items=(list[item], []))


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (1.0, Decimal(1)),
        (Level.LOW, "low"),
        ({0, 8}, frozenset([8, 0])),
        ({1: "a", 2: "b"}, defaultdict(str, {2: "b", 1.0: "a"})),
        (OrderedDict(a=1), {"a": 1}),
        (Counter(a=1, b=0), Counter(a=1)),
        (bytearray(b"a"), b"a"),
        (datetime(2030, 1, 1, tzinfo=UTC), datetime.fromisoformat("2030-01-01T01:00+01:00")),
        (Server(name="a", role="primary"), Server(name="a", role="spare")),
        (Host("a", "old"), Host("a", "new")),
        (HostWithPort("a", port=1), HostWithPort("a", port=2)),
        (AnyCaseHost("A"), Host("a")),
    ],
    ids=lambda value: type(value).__name__,
)
def test_equal_values_share_a_fingerprint(one: object, other: object) -> None:
    assert one == other
    assert len(set(fingerprints([one, other]))) == 1
    assert len(set(fingerprints([Box(content=[one]), Box(content=[other])]))) == 1


@pytest.mark.parametrize(
    "make",
    [
        SecretStr,
        Host,
        RootModel[str],
        set,
        lambda text: Flag(allow=[text]),
        lambda text: IPv6Address(f"::{text}"),
        lambda text: AnyUrl(f"https://example.com/{text}"),
        lambda text: Box(name=text, content=Counter()),
    ],
    ids=["secret", "dataclass", "root model", "set", "flag", "address", "url", "beside an unknown type"],
)
def test_different_values_get_different_fingerprints(make: Callable[[str], object]) -> None:
    first, second, third = fingerprints([make("1"), make("1"), make("2")])
    assert first == second != third


def test_model_may_contain_itself() -> None:
    box = Box(name="a")
    box.content = box
    assert len(set(fingerprints([box, Box(name="b")]))) == 2


@both_writes
@pytest.mark.parametrize("item", [str, Host])
def test_replacing_a_list_takes_a_linear_number_of_comparisons(
    write: Write, item: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def comparisons(length: int) -> int:
        names = [f"old-{number}" for number in range(length)]
        writer = Writer({"items": names if item is str else [{"name": name} for name in names]}, list_of(item))
        is_equal.reset_mock()
        write(writer, {"items": [item(f"new-{number}") for number in range(length)]})
        return is_equal.call_count

    is_equal = Mock(wraps=input_tree.is_equal)
    monkeypatch.setattr(input_tree, "is_equal", is_equal)
    assert comparisons(50) < 11 * comparisons(5)


@both_writes
def test_removing_an_item_keeps_the_placeholders_of_the_others(write: Write, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(3):
        monkeypatch.setenv(f"KEY_{number}", f"secret-{number}")
    stored = [{"key": f"$KEY_{number}", "ports": [80, 443, 8080, 8443, 22]} for number in range(3)]
    writer = Writer({"items": stored}, list_of(Access))
    kept = [item.model_copy(deep=True) for item in writer.current.items[1:]]
    assert write(writer, {"items": kept}) == {"items": stored[1:]}


def test_item_with_its_own_equality_keeps_its_placeholder(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KEY_A", "secret-a")
    monkeypatch.setenv("KEY_B", "secret-b")
    primary = {"role": "primary", "weight": 9}
    spare = {"name": "b", "role": "spare", "weight": 1, "password": "$KEY_B"}
    writer = Writer({"items": [{"name": "a", "password": "$KEY_A", **primary}, spare]}, list_of(Server))
    promoted = writer.current.items[1].model_copy(update=primary)
    assert writer.update({"items": [promoted]}) == {"items": [spare | primary]}
