"""Our ``.proto`` files define what those of etcd 3.7.4 define: every service, method, message, field and number."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

import kvserver.proto
from tests.kvserver.api.protocol import RECORDED, Definitions, definitions

THEIRS: Definitions = json.loads(RECORDED.read_text())
UNUSED = {"etcdserverpb.DowngradeVersionTestRequest"}
"""Belongs to etcd's own tests: no call takes or returns it."""


@pytest.fixture(scope="module")
def ours() -> Definitions:
    found: Definitions = {}
    for path in Path(kvserver.proto.__path__[0]).glob("*.proto"):
        found.update(definitions(path.read_text()))
    return found


@pytest.mark.parametrize("name", sorted(THEIRS.keys() - UNUSED))
def test_proto_definition_matches_etcd(name: str, ours: Definitions) -> None:
    assert ours[name] == THEIRS[name]


def test_protocol_defines_the_six_v3_services() -> None:
    services = {name for name, members in THEIRS.items() if any("returns" in each for each in members.values())}
    assert services == {f"etcdserverpb.{name}" for name in ("KV", "Watch", "Lease", "Cluster", "Maintenance", "Auth")}
