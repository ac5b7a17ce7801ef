"""The examples of earlier releases run unchanged on this one, and print what they promised."""

from __future__ import annotations

import ast
import os
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from recipes.testing import EmbeddedNode
from tests.examples.conftest import kv_node
from tests.released.checkout import ROOT, V0_1, V0_2, V0_3, V0_4, V0_6, V0_7, V0_8, checkout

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
    "rwlock",
    "semaphore",
    "stm",
    "webservice",
)


def run(name: str, node: EmbeddedNode, release: str = V0_1) -> str:
    """Run an example of a release with the library of this tree; return what it prints."""
    command = [sys.executable, "-P", "-m", f"examples.{name}", "--endpoints", node.endpoint]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join((str(checkout(release, "examples")), str(ROOT)))}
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
def test_first_release_examples_print_their_documented_output(name: str, kv_node: EmbeddedNode) -> None:
    assert run(name, kv_node) in valid_outputs(checkout(V0_1, "examples") / f"examples/{name}.py")


@pytest.mark.release
@pytest.mark.parametrize(
    ("release", "name"),
    [
        *((V0_2, name) for name in ("multilock", "pubsub", "queue", "ratelimiter")),
        (V0_3, "cron"),
        *((V0_6, name) for name in ("consumergroup", "discovery", "election", "hotconfig", "lock", "pubsub")),
        (V0_7, "discovery"),  # the only program that 0.7.0 changed
        *((V0_4, name) for name in (*PROGRAMS, "queue", "ratelimiter")),
    ],
)
def test_examples_of_later_releases_print_their_documented_output(
    release: str, name: str, kv_node: EmbeddedNode
) -> None:
    assert run(name, kv_node, release) in valid_outputs(checkout(release, "examples") / f"examples/{name}.py")


def test_queue_example_of_an_old_release_still_sends_its_items_and_reports_one_failed_attempt(
    kv_node: EmbeddedNode,
) -> None:
    assert run("queue", kv_node) == "to ada: sent\nto bob: sent\nto nobody: failed at try 1\n"


def test_released_worker_pool_example_prints_the_correct_prime_count(kv_node: EmbeddedNode) -> None:
    assert run("worker_pool", kv_node).splitlines()[-1] == "33860 primes below 400000"


@pytest.mark.parametrize("name", ["config", "discovery", "election", "locks", "pubsub"])
def test_released_service_examples_print_their_documented_output(name: str, kv_node: EmbeddedNode) -> None:
    examples = checkout(V0_8, "examples")
    environment = {
        **os.environ,
        "PYTHONPATH": os.pathsep.join((str(examples), str(ROOT))),
        "KVCTL_ENDPOINTS": kv_node.endpoint,
        "KVCTL_COMMAND_TIMEOUT": "60s",
    }
    command = [sys.executable, "-m", f"examples.service.{name}"]
    output = subprocess.check_output(command, cwd=examples, env=environment, text=True, timeout=SECONDS)
    assert output == promised(examples / f"examples/service/{name}.py")


# The shop of 0.6.0 and 0.7.0 differs from that of 0.8.0 only in one subscription, which it declares as 0.4.0 did.
@pytest.mark.release
@pytest.mark.parametrize("release", [V0_4, V0_8], ids=["0.4.0", "0.8.0"])
def test_released_shop_of_five_service_processes_prints_its_documented_output(release: str) -> None:
    examples = checkout(release, "examples")
    done = subprocess.run(
        [sys.executable, "-m", "examples.shop"],
        cwd=examples,  # its child processes import from there too
        env={**os.environ, "PYTHONPATH": os.pathsep.join((str(examples), str(ROOT)))},
        capture_output=True,
        text=True,
        timeout=SECONDS,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout == promised(examples / "examples/shop/__main__.py")
