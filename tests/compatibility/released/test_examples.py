"""The examples of the previous release run unchanged on this one, and print what they promised."""

from __future__ import annotations

import ast
import os
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from recipes.testing import EmbeddedNode
from tests.compatibility.released.checkout import LATEST, ROOT, checkout
from tests.examples.conftest import kv_node

__all__ = ["kv_node"]

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SECONDS = 100

PROGRAMS = (
    "barrier",
    "cache",
    "consumergroup",
    "counter",
    "cron",
    "discovery",
    "doublebarrier",
    "election",
    "group",
    "hotconfig",
    "jobrunner",
    "latch",
    "lock",
    "multilock",
    "once",
    "partitioner",
    "pubsub",
    "queue",
    "ratelimiter",
    "rwlock",
    "semaphore",
    "stm",
)


def run(name: str, node: EmbeddedNode) -> str:
    """Run an example of the previous release with the library of this tree; return what it prints."""
    command = [sys.executable, "-P", "-m", f"examples.{name}", "--endpoints", node.endpoint]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join((str(checkout(LATEST, "examples")), str(ROOT)))}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=SECONDS, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def promised(program: Path) -> str:
    """Return what an example's docstring says it prints."""
    text = ast.get_docstring(ast.parse(program.read_text())) or ""
    return textwrap.dedent(text.partition("It prints::\n")[2]).strip("\n") + "\n"


def valid_outputs(program: Path) -> list[str]:
    """Return what an example may print. Round robin starts at a random instance, so there are two orders."""
    text = promised(program)
    if program.stem != "discovery":
        return [text]
    picks, _, rest = text.partition("\n")
    swapped = picks.replace(".1:", ".X:").replace(".2:", ".1:").replace(".X:", ".2:")
    return [text, f"{swapped}\n{rest}"]


@pytest.mark.release
@pytest.mark.parametrize("name", PROGRAMS)
def test_released_examples_print_their_documented_output(name: str, kv_node: EmbeddedNode) -> None:
    assert run(name, kv_node) in valid_outputs(checkout(LATEST, "examples") / f"examples/{name}.py")


def test_released_worker_pool_example_prints_the_correct_prime_count(kv_node: EmbeddedNode) -> None:
    assert run("worker_pool", kv_node).splitlines()[-1] == "33860 primes below 400000"


@pytest.mark.parametrize("name", ["config", "discovery", "election", "locks", "pubsub"])
def test_released_service_examples_print_their_documented_output(name: str, kv_node: EmbeddedNode) -> None:
    examples = checkout(LATEST, "examples")
    environment = {
        **os.environ,
        "PYTHONPATH": os.pathsep.join((str(examples), str(ROOT))),
        "KVCTL_ENDPOINTS": kv_node.endpoint,
        "KVCTL_COMMAND_TIMEOUT": "60s",
    }
    command = [sys.executable, "-m", f"examples.service.{name}"]
    output = subprocess.check_output(command, cwd=examples, env=environment, text=True, timeout=SECONDS)
    assert output == promised(examples / f"examples/service/{name}.py")


@pytest.mark.release
def test_released_shop_of_five_service_processes_prints_its_documented_output() -> None:
    examples = checkout(LATEST, "examples")
    done = subprocess.run(
        [sys.executable, "-m", "examples.shop"],
        # Set the working directory, so that the example's child processes also import the released examples.
        cwd=examples,
        env={**os.environ, "PYTHONPATH": os.pathsep.join((str(examples), str(ROOT)))},
        capture_output=True,
        text=True,
        timeout=SECONDS,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout == promised(examples / "examples/shop/__main__.py")
