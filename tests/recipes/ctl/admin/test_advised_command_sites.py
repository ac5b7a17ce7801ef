"""Messages format their commands with ``kvctl_command``, and a test runs each of those commands."""

from __future__ import annotations

import ast
import os
import re
import shutil
import subprocess
from collections import Counter
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

import recipes
from recipes._runtime.kvctl_command import kvctl_command
from recipes.ctl.command_tree import build
from tests.recipes.ctl.admin.advice_scenarios import SCENARIOS

pytestmark = pytest.mark.slow

ROOT = Path(recipes.__file__).parent

VARIABLE = "*"
"""Stands for a command whose name is not a literal."""

RUN_ELSEWHERE = {
    "permission_errors: role grant-recipe": "client/test_permission_advice.py",
    "permission_errors: role grant-permission": "client/test_permission_advice.py",
    "lock_grant: role grant-recipe": "client/test_permission_advice.py",
    "lock_grant: role grant-permission": "client/test_permission_advice.py",
    "retention: role grant-service": "ctl/inventory/test_topic_grants.py",
    "start_checks: role grant-recipe": "ctl/inventory/test_topic_grants.py",
    "locks: elections": "ctl/inventory/test_commands.py",
    "undelete: undelete": "ctl/admin/test_undelete.py",
    "cron: cron trigger": "service/test_cron_rollback.py",
    "job_attempt: queue cancel": "ctl/admin/test_problems.py",
    "delivery: topics skip": "ctl/admin/test_problems.py",
    "loss_report: topics resume": "ctl/admin/test_problems.py",
    "problems: problems": "ctl/admin/test_problems.py",
    "recipe_alerts: *": "ctl/console/test_alerts_in_browser.py",
    "recipe_alerts: config abort": "ctl/console/test_shared_writer.py",
    "recipe_alerts: config history": "ctl/admin/test_problems.py",
    "recipe_alerts: del": "ctl/console/test_alerts_in_browser.py",
    "replay: topics seek": "ctl/admin/plan/test_topics.py",
    "stranded: topics delete": "ctl/admin/plan/test_topics.py",
    "settings: config get": "ctl/admin/plan/test_settings.py",
    "prerequisites: *": "ctl/admin/plan/test_service.py",
    "prerequisites: role grant-service": "ctl/admin/plan/test_service.py",
    "tasks: queue jobs": "ctl/admin/plan/test_service.py",
    "tasks: cron": "ctl/admin/plan/test_service.py",
}
"""The commands that need a setup of their own, and the file that runs each."""

NOT_RUN = {"startup_report: serve"}
"""It runs until it is stopped, and has no argument from the store."""

MENTIONS = {
    # Examples of a command's syntax.
    "env: env",
    "register: register",
    "register: run",
    # These name a command, and do not advise a command line.
    "installing: template",
    "readiness: env",
    "readiness: run",
    "reader_record: config status",
    "env: template",
    "model_editor: config",
    "model_editor: config publish",
    "publish: config publish",
    "secret_mask: config history",
}
"""The literal texts that may contain a command which takes a namespace."""


@cache
def nodes() -> list[tuple[str, ast.AST]]:
    """Return the calls and literals of the modules that mention kvctl, without docstrings and help texts."""
    found = []
    for path in ROOT.rglob("*.py"):
        source = path.read_text("utf-8")
        has_help_texts = path.is_relative_to(ROOT / "ctl") and path.stem.endswith(("tree", "declarations"))
        if "kvctl" in source and not has_help_texts:
            walked = list(ast.walk(ast.parse(source)))
            statements = {node.value for node in walked if isinstance(node, ast.Expr)}
            for node in walked:
                if isinstance(node, ast.Call) or (isinstance(node, ast.Constant) and node not in statements):
                    found.append((path.stem, node))
    return found


def calls() -> Iterator[tuple[str, str, ast.Call]]:
    """Yield the module, the command and the node of each call of ``kvctl_command``."""
    for module, node in nodes():
        match node:
            case ast.Call(func=ast.Name(id="kvctl_command"), args=[command, *_]):
                literal = command.values[0] if isinstance(command, ast.JoinedStr) else command
                yield module, literal.value.strip() if isinstance(literal, ast.Constant) else VARIABLE, node


def test_every_advised_command_is_run_by_a_test():
    covered = [*(site for sites in SCENARIOS.values() for site in sites), *RUN_ELSEWHERE, *NOT_RUN]
    advised = [f"{module}: {command}" for module, command, _ in calls()]
    assert Counter(advised) == Counter(covered), "each call needs a scenario in advice_scenarios.py"


def test_advised_command_gets_a_namespace_if_it_takes_one():
    root = build()
    for module, name, call in calls():
        if name == VARIABLE:
            continue
        command, _ = root.find(name.split())
        (namespace,) = [keyword.value for keyword in call.keywords if keyword.arg == "namespace"]
        assert command.flag_set().has("namespace") != isinstance(namespace, ast.Constant), f"{module}: {name}"


def test_no_message_spells_out_a_command_that_takes_a_namespace():
    root = build()
    found = set()
    for module, node in nodes():
        for words in (
            re.findall(r"\bkvctl((?: [a-z-]+){1,2})", str(node.value)) if isinstance(node, ast.Constant) else ()
        ):
            command = root
            for word in words.split():
                command = next((one for one in command.children if one.name == word), command)
            if command.flag_set().has("namespace"):
                found.add(f"{module}: {command.path.removeprefix('kvctl ')}")
    assert found == MENTIONS, "use kvctl_command, or delete the outdated mention"


@pytest.mark.skipif(os.name != "posix" or not shutil.which("bash"), reason="needs bash")
def test_shell_reads_back_the_words_of_a_command():
    words = ["", "a b", "Ann's", "$HOME", "*", "größe", "it's\n7\\", "\udcff"]
    command = kvctl_command("get", *words, namespace=b"\xfe/")
    assert command.isprintable()
    printed = subprocess.check_output(["bash", "-c", f"kvctl() {{ printf '%s|' \"$@\"; }}; {command}"])
    assert printed.decode(errors="surrogateescape").split("|") == ["get", *words, "--namespace", "\udcfe/", ""]
