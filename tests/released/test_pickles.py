"""Pickles of public classes load in both directions between 0.10.0 and this version, wherever the classes are now."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.released.checkout import ROOT, V0_10, checkout

pytestmark = pytest.mark.slow

VALUES = """
import datetime, typing, recipes
from recipes import *

when = datetime.datetime(2027, 1, 1, tzinfo=datetime.UTC)
values = [
    ConfigVersion(7, Action.ROLLBACK, "{}", when=when),
    StagedRelease(8, 7, "{}", Audience(10, {"zone": "a"}), "ops", when, "a canary"),
    ConfigRefusal("web-1", 8, "invalid", when),
    SchemaReport(True, ("size: not a number",), {}),
]
assert all(typing.get_type_hints(type(value)) for value in values)
"""

DUMP = f"""
import pickle, sys
{VALUES}
connected = ("Delivery", "RegistrationHandle")  # Their objects belong to a running client, and cannot be pickled.
newer = ("VersionSplit",)  # The release does not have these classes.
classes = {{name: getattr(recipes, name) for name in recipes.__all__ if name not in connected + newer}}
pickle.dump((values, {{name: one for name, one in classes.items() if isinstance(one, type)}}), sys.stdout.buffer)
"""

LOAD = f"""
import pickle, sys
loaded, classes = pickle.load(sys.stdin.buffer)
{VALUES}
assert loaded == values
assert len(classes) > 100 and all(getattr(recipes, name) is one for name, one in classes.items())
"""


def run(program, code, given=b""):
    environment = os.environ | {"PYTHONPATH": str(code)}
    return subprocess.check_output([sys.executable, "-P", "-c", program], input=given, env=environment, timeout=120)


def test_release_loads_the_pickles_of_this_version():
    run(LOAD, checkout(V0_10), run(DUMP, ROOT))


def test_this_version_loads_the_pickles_of_the_release():
    run(LOAD, ROOT, run(DUMP, checkout(V0_10)))


@pytest.mark.parametrize("is_from_release", [True, False], ids=["from the release", "to the release"])
def test_pickled_strategies_pick_in_the_other_version(is_from_release):
    dump = """
import pickle, sys
from recipes import Rendezvous, WeightedRandom, ZoneFirst

pickle.dump([WeightedRandom(), ZoneFirst("a", Rendezvous())], sys.stdout.buffer)
"""
    load = """
import pickle, sys
from recipes import Instance

instances = (Instance("carts", "only", "h:1"),)
print(*(strategy.pick(instances, {}, "key").id for strategy in pickle.load(sys.stdin.buffer)))
"""
    writer, reader = (checkout(V0_10), ROOT) if is_from_release else (ROOT, checkout(V0_10))
    assert run(load, reader, run(dump, writer)).split() == [b"only"] * 2


def test_release_loads_the_errors_of_a_grpc_channel():
    dump = """
import grpc, pickle, sys
from recipes.discovery.routing.grpc_call import UnsentError

kinds = [UnsentError, *UnsentError.__subclasses__()]
pickle.dump([kind.of(grpc.StatusCode.UNAVAILABLE, "down") for kind in kinds], sys.stdout.buffer)
"""
    load = "import pickle, sys; print(*(error.details() for error in pickle.load(sys.stdin.buffer)))"
    assert run(load, checkout(V0_10), run(dump, ROOT)).split() == [b"down"] * 3
