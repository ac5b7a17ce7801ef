"""The import paths and logger names of the releases keep working, wherever the modules are now.

That covers every module up to 0.7.0, and those without an underscore up to 0.10.0. A later module may move, unless
docs/versions.md lists it.
"""

from __future__ import annotations

import ast
import logging
import os
import pickle
import re
import shutil
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from unittest import mock

import pytest

import recipes
import recipes.sync
from kvserver import _moved_modules
from recipes._base import moved_modules
from tests.released.checkout import RELEASES, ROOT, V0_3, V0_4, V0_5, V0_6, V0_7, V0_8, V0_9, V0_10, checkout

pytestmark = pytest.mark.slow

MOVED = {**_moved_modules.MOVED, **moved_modules.MOVED}

DISSOLVED = {"recipes.service.scheduler_loop"}
"""The supervisor of all loops logs what this one did."""

NOT_IMPORTED = ("__main__", "windows", "windows_fs", "_build")
"""These run a program, or load only on Windows or under setuptools."""


def modules(commit: str) -> dict[str, Path]:
    return modules_in(checkout(commit))


def modules_in(root: Path) -> dict[str, Path]:
    paths = [path for package in ("kvserver", "recipes") for path in (root / package).rglob("*.py")]
    found = {".".join(path.relative_to(root).with_suffix("").parts): path for path in paths}
    return {
        name.removesuffix(".__init__"): path
        for name, path in found.items()
        if not name.endswith(NOT_IMPORTED) and not name.startswith("recipes.sync.generator")
    }


@pytest.mark.parametrize("commit", [V0_3, V0_4, V0_5, V0_6, V0_7])
def test_every_module_of_a_recent_release_imports(commit: str) -> None:
    assert len([import_module(name) for name in modules(commit)]) > 550


@pytest.mark.parametrize("commit", RELEASES)
@pytest.mark.parametrize("package", [recipes, recipes.sync], ids=["async", "blocking"])
def test_public_names_imported_by_old_release_module_paths_are_the_current_objects(
    commit: str, package: object
) -> None:
    tree = ast.parse(modules(commit)[package.__name__].read_text())
    imports = [node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)]
    names = [(node.module, alias.name) for node in imports for alias in node.names if alias.name in package.__all__]
    assert len(names) > 50
    public = [(module, name) for module, name in names if "._" not in module]
    assert [
        pair for pair in public if getattr(import_module(pair[0]), pair[1], None) is not getattr(package, pair[1])
    ] == []


def test_moved_modules_table_points_to_existing_modules() -> None:
    assert not set(MOVED.values()) & (set(MOVED) - {"recipes.discovery"})
    for target in MOVED.values():
        assert target.endswith(NOT_IMPORTED) or Path(import_module(target).__file__).is_file()


def test_old_module_paths_work_with_every_import_statement_form_in_a_fresh_process() -> None:
    program = """
import recipes.queue.job
from recipes.rwlock import *
from recipes.sync.queue import Queue
from recipes.sync.client import Client
from recipes.discovery import Discovery
from recipes import topic
assert recipes.queue.job.Job is recipes.Job and recipes.queue.Queue is recipes.Queue
assert (Queue, Client) == (recipes.sync.Queue, recipes.sync.Client)
assert (Discovery, RWLock, topic.Topic) == (recipes.Discovery, recipes.RWLock, recipes.Topic)
assert recipes.semaphore.Semaphore is recipes.Semaphore
"""
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True, timeout=60)


@pytest.mark.parametrize(
    ("old", "new", "name"),
    [
        ("cron_trigger", "cron_trigger", "trigger"),
        ("jobs", "jobs", "discard_dead"),
        ("jobs", "jobs", "run_retries_now"),
        ("services", "instance_status", "set_status"),
        ("undelete.plan", "undelete.plan", "RestoreAction"),
    ],
)
def test_operations_are_the_same_objects_under_their_inventory_paths(old: str, new: str, name: str) -> None:
    released = import_module(f"recipes.inventory.{old}")
    assert getattr(released, name) is getattr(import_module(f"recipes.operations.{new}"), name)
    assert not hasattr(released, "nonsense")


def test_unknown_module_under_a_moved_path_raises_module_not_found() -> None:
    with pytest.raises(ModuleNotFoundError):
        import_module("recipes.lock.nonsense")


def test_patching_an_old_import_path_patches_the_moved_module() -> None:
    module = import_module("recipes.locks.lock")
    with mock.patch("recipes.lock.HeldLock") as patched:
        assert module.HeldLock is patched
    assert module.HeldLock is recipes.HeldLock


def test_pickle_with_an_old_import_path_still_loads() -> None:
    assert pickle.loads(b"crecipes.instance\nStatus\n(Vup\ntR.") is recipes.Status.UP


@pytest.mark.parametrize("commit", [V0_3, V0_5, V0_7, V0_8, V0_9, V0_10])
def test_moved_modules_keep_the_logger_names_of_earlier_releases(commit: str) -> None:
    changed = []
    for name, path in modules(commit).items():
        if name not in DISSOLVED and "logger(__name__)" in path.read_text().lower():
            try:
                module = import_module(MOVED.get(name, name))
            except ModuleNotFoundError:
                assert "._" in name  # A private module may have been deleted.
                continue
            loggers = {one.name for one in vars(module).values() if isinstance(one, logging.Logger)}
            changed += [(name, logger) for logger in loggers - {name}]
    assert changed == []


def test_classes_of_0_10_are_found_under_their_released_names() -> None:
    missing = []
    for name, path in modules(V0_10).items():
        if "._" not in name and ".django" not in name:  # Django's modules need its settings.
            module = import_module(name)
            classes = re.findall(r"^class ([A-Z]\w*)", path.read_text(), re.MULTILINE)
            missing += [f"{name}.{one}" for one in classes if not hasattr(module, one)]
    assert missing == []


def test_patching_a_module_of_a_moved_package_patches_the_current_module() -> None:
    module = import_module("recipes._tools.ctl.cli")
    original = module.main
    with mock.patch("recipes.ctl.cli.main") as patched:
        assert module.main is patched
    assert module.main is original


def test_old_path_of_a_module_is_the_current_module() -> None:
    module = import_module("recipes.discovery.routing.failures")
    assert import_module("recipes.routing.failures") is module
    assert recipes.routing.failures is module


def test_whole_module_of_a_moved_package_can_be_patched() -> None:
    module = import_module("recipes.routing.failures")
    with mock.patch("recipes.routing.failures") as patched:
        assert recipes.routing.failures is patched
    assert recipes.routing.failures is recipes.discovery.routing.failures is module


def test_importing_an_old_submodule_adds_no_name_to_the_current_module() -> None:
    assert import_module("recipes.queue.head") is recipes.queue.head
    assert "head" not in vars(import_module("recipes.jobs.queue.queue"))


def test_no_file_hides_an_alias() -> None:
    hidden = MOVED.keys() & modules_in(ROOT).keys()
    assert hidden <= modules(V0_10).keys()  # Those few packages forward the classes of the module that they replaced.


def test_running_an_old_path_as_a_module_puts_its_file_into_argv() -> None:
    program = """
import runpy, sys, recipes.ctl.cli
recipes.ctl.cli.main = lambda: print(sys.argv[0])
runpy.run_module("recipes.ctl", run_name="__main__", alter_sys=True)
"""
    output = subprocess.check_output([sys.executable, "-W", "error", "-c", program], text=True, timeout=60)
    assert Path(output.strip()) == ROOT / "recipes/_tools/ctl/__main__.py"


def test_old_paths_work_beside_the_leftover_folders_of_an_updated_checkout(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "recipes", tmp_path / "recipes", ignore=shutil.ignore_patterns("__pycache__"))
    for package in (checkout(V0_10) / "recipes").rglob("__init__.py"):
        (tmp_path / package.parent.relative_to(checkout(V0_10)) / "__pycache__").mkdir(parents=True)
    program = """
import recipes.routing.failures, recipes.config._schema.bases, recipes.config._documents.syntax
from recipes.ctl.cli import main
print(main.__code__.co_filename)
"""
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    output = subprocess.check_output([sys.executable, "-P", "-c", program], env=environment, text=True, timeout=60)
    assert Path(output.strip()) == tmp_path / "recipes/_tools/ctl/cli.py"
