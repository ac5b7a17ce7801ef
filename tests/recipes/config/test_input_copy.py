"""The copy of a caller's value shares no container with the original."""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from dataclasses import dataclass, field

import pytest
from pydantic import BaseModel

from recipes.config.writing.input_copy import copy_input


class Model(BaseModel, extra="allow"):
    hosts: object = None


class Closed(BaseModel):
    hosts: object


@dataclass(frozen=True)
class Frozen:
    hosts: object


@pytest.mark.parametrize(
    "wrap",
    [
        pytest.param(lambda hosts: [hosts], id="list"),
        pytest.param(lambda hosts: (hosts,), id="tuple"),
        pytest.param(lambda hosts: {"hosts": hosts}, id="dict"),
        pytest.param(lambda hosts: OrderedDict(hosts=hosts), id="OrderedDict"),
        pytest.param(lambda hosts: defaultdict(list, hosts=hosts), id="defaultdict"),
        pytest.param(lambda hosts: Closed(hosts=hosts), id="model"),
        pytest.param(lambda hosts: Model(other=hosts), id="extra field"),
        pytest.param(Frozen, id="dataclass"),
    ],
)
def test_later_change_of_a_nested_value_does_not_reach_the_copy(wrap):
    hosts = {"given"}
    original = wrap(hosts)
    copied = copy_input(original)
    hosts.clear()
    assert type(copied) is type(original)
    assert (copied, original) == (wrap({"given"}), wrap(set()))


def test_dataclass_with_a_field_that_was_never_set_is_copied():
    @dataclass
    class Lazy:
        cache: dict = field(init=False)
        hosts: list

    original = Lazy(["given"])
    copied = copy_input(original)
    original.hosts.clear()
    assert vars(copied) == {"hosts": ["given"]}


def test_value_that_contains_itself_is_left_for_the_write_to_reject():
    endless = []
    endless.append(endless)
    assert copy_input(endless) is endless
