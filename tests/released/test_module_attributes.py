"""A module that an earlier release loaded with ``Service`` can still be named without importing it."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

import recipes
from tests.released.checkout import V0_7, checkout

pytestmark = pytest.mark.slow

IMPORTS = "import sys, kvserver, recipes; from recipes.sync import Service; from recipes import Service\n"

LIST_MODULES = "print(*(name for name in sys.modules if name.startswith(('recipes.', 'kvserver.'))))"

NAME_MODULES = """
import os
for name in sys.argv[1:]:
    if os.fork() == 0:  # a module that an earlier name has loaded would hide a failure
        package, *attributes = name.split(".")
        module = sys.modules[package]
        for attribute in attributes:
            module = getattr(module, attribute, None)
        print(name, module is not None, flush=True)
        os._exit(0)
    os.wait()
"""


def run(program: str, *arguments: str, **variables: str) -> str:
    command = [sys.executable, "-P", "-c", IMPORTS + program, *arguments]
    return subprocess.check_output(command, env=os.environ | variables, text=True, timeout=120)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="each name is tried in a forked child")
def test_modules_that_service_used_to_load_are_attributes_of_their_packages() -> None:
    released = run(LIST_MODULES, PYTHONPATH=str(checkout(V0_7))).split()
    lazy = {name for name in released if "._" not in name} - set(run(LIST_MODULES).split())
    assert "recipes.formats" in lazy
    one_per_package = {name.rpartition(".")[0]: name for name in sorted(lazy)}
    names = ["recipes.formats", *one_per_package.values()]
    assert run(NAME_MODULES, *names).splitlines() == [f"{name} True" for name in names]


@pytest.mark.parametrize("name", ["nonsense", "Nonsense", "_nonsense", "", "jobs.queue"])
def test_unknown_attribute_of_a_package_raises_attribute_error(name: str) -> None:
    assert not hasattr(recipes, name)
    assert not hasattr(recipes.jobs, name)


def test_stub_of_a_module_is_returned_instead_of_the_module() -> None:
    program = "sys.modules['recipes.testing'] = stub = object(); from recipes import testing; print(testing is stub)"
    assert run(program) == "True\n"


def test_module_whose_extra_is_missing_is_no_attribute() -> None:
    assert run("sys.modules['grpc'] = None; print(hasattr(recipes.routing, 'grpc_aio'))") == "False\n"


def test_private_module_that_has_moved_is_still_an_attribute() -> None:
    assert run("print(hasattr(recipes, '_parts'))") == "True\n"
